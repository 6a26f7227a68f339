package datadir

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// readJSON decodes a file. It rejects unknown fields and trailing data.
func readJSON(path string, into any) error {
	b, err := os.ReadFile(path)
	if err != nil {
		return fmt.Errorf("read %s: %w", path, err)
	}
	dec := json.NewDecoder(bytes.NewReader(b))
	dec.DisallowUnknownFields()
	if err := dec.Decode(into); err != nil {
		return fmt.Errorf("%s is damaged: %w; %w", path, err, ErrReplace)
	}
	if !json.Valid(b) {
		return fmt.Errorf("%s is damaged: unexpected data after the JSON value; %w", path, ErrReplace)
	}
	return nil
}

// writeJSON replaces a file with the JSON form of v.
func writeJSON(path string, v any) error {
	b, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		return fmt.Errorf("encode %s: %w", path, err)
	}
	if err := ReplaceFile(path, append(b, '\n')); err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	return nil
}

// ReplaceFile writes a file with mode 0600 atomically and durably: a crash leaves the old or the new content.
func ReplaceFile(path string, b []byte) error {
	tmp, err := CreateFile(path + ".tmp")
	if err != nil {
		return err
	}
	_, err = tmp.Write(b)
	if err := cmp.Or(err, tmp.Sync(), tmp.Close()); err != nil {
		return err
	}
	err = os.Rename(path+".tmp", path)
	if err != nil {
		return err
	}
	return Sync(filepath.Dir(path))
}

// CreateFile creates an empty file with mode 0600. It removes any existing file instead of truncating it, because that
// may be another user's link, or a file that another user can read.
func CreateFile(path string) (*os.File, error) {
	_ = unix.Unlink(path) // if the file remains, OpenFile fails
	return os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
}

// Sync syncs a file or a directory.
func Sync(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}

// Space is the free and total space of a file system, in bytes.
type Space struct{ Free, Total uint64 }

// FreePercent returns the percentage of the file system that is available to this process.
func (d Space) FreePercent() float64 {
	return 100 * float64(d.Free) / float64(d.Total)
}

// DiskSpace returns the space of the file system that contains dir.
func DiskSpace(dir string) (Space, error) {
	var st unix.Statfs_t
	if err := unix.Statfs(dir, &st); err != nil {
		return Space{}, fmt.Errorf("free space of %s: %w", dir, err)
	}
	block := uint64(st.Bsize)
	return Space{Free: st.Bavail * block, Total: st.Blocks * block}, nil
}
