//go:build linux

package sandbox

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/concordat-tx/concordat/internal/localcluster"
)

// Disk is an ext4 file system of fixed size in a file, mounted for one child.
type Disk struct {
	image, dir string
}

const (
	// ext4Shutdown is EXT4_IOC_SHUTDOWN. With noLogFlush it flushes neither data nor the ext4 journal.
	ext4Shutdown = 0x8004587d
	noLogFlush   = 2
	// commitSeconds delays ext4's periodic commit, so that only synced data is durable.
	commitSeconds = 300
)

// NewDisk creates an empty disk and mounts it at dir.
func NewDisk(dir string, megabytes int64) (*Disk, error) {
	if !Inside() {
		return nil, errors.New("refusing to change the host's mounts: call Reexec first")
	}
	d := &Disk{image: dir + ".img", dir: dir}
	if err := errors.Join(os.WriteFile(d.image, nil, 0o600), os.Truncate(d.image, megabytes<<20), os.MkdirAll(dir, 0o700)); err != nil {
		return nil, err
	}
	if _, err := run("mkfs.ext4", "-q", "-F", "-m", "0", d.image); err != nil {
		return nil, err
	}
	if err := d.mount(); err != nil {
		return nil, err
	}
	return d, errors.Join(os.Remove(filepath.Join(dir, "lost+found")), os.Chmod(dir, 0o700))
}

func (d *Disk) mount() error {
	_, err := run("mount", "-o", fmt.Sprintf("loop,commit=%d", commitSeconds), d.image, d.dir)
	return err
}

// unmount waits for the last file to be closed.
func (d *Disk) unmount() (err error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	_ = localcluster.Poll(ctx, func() bool {
		err = syscall.Unmount(d.dir, 0)
		return !errors.Is(err, syscall.EBUSY)
	})
	return os.NewSyscallError("unmount "+d.dir, err)
}

// Close unmounts the disk and removes it.
func (d *Disk) Close() error { return errors.Join(d.unmount(), os.Remove(d.image)) }

// Marker files by which Restore verifies a power loss.
const (
	keptFile = ".power-kept"
	lostFile = ".power-lost"
)

// CutPower discards all unsynced data and makes every access fail. Call Restore after the child has exited.
func (d *Disk) CutPower() error {
	if err := errors.Join(d.writeMarker(keptFile, true), d.writeMarker(lostFile, false)); err != nil {
		return err
	}
	f, err := os.Open(d.dir)
	if err != nil {
		return err
	}
	defer f.Close()
	return os.NewSyscallError("shut down "+d.dir, unix.IoctlSetPointerInt(int(f.Fd()), ext4Shutdown, noLogFlush))
}

func (d *Disk) writeMarker(name string, synced bool) error {
	f, err := os.Create(filepath.Join(d.dir, name))
	if err != nil {
		return err
	}
	_, err = f.WriteString(name)
	if synced {
		err = errors.Join(err, f.Sync())
	}
	return errors.Join(err, f.Close())
}

// Restore remounts the disk after CutPower. It fails if synced data was lost or unsynced data survived.
func (d *Disk) Restore() error {
	if err := d.unmount(); err != nil {
		return err
	}
	if err := d.mount(); err != nil {
		return err
	}
	kept, lost := filepath.Join(d.dir, keptFile), filepath.Join(d.dir, lostFile)
	if _, err := os.Stat(kept); err != nil {
		return fmt.Errorf("synced file was lost: %w", err)
	}
	// The file may exist but be empty: a concurrent sync by the child also persists directory entries.
	if text, _ := os.ReadFile(lost); len(text) > 0 {
		return fmt.Errorf("%s was not synced and still has %q in it", lost, text)
	}
	return errors.Join(os.Remove(kept), os.RemoveAll(lost))
}

const fillFile = ".fill"

// Fill allocates all free space on the disk.
func (d *Disk) Fill() error {
	f, err := os.Create(filepath.Join(d.dir, fillFile))
	if err != nil {
		return err
	}
	defer f.Close()
	for at, size := int64(0), int64(1<<30); size >= 512; {
		err := syscall.Fallocate(int(f.Fd()), 0, at, size)
		switch {
		case errors.Is(err, syscall.ENOSPC):
			size /= 2
		case err != nil:
			return err
		default:
			at += size
		}
	}
	return nil
}

// Free undoes Fill.
func (d *Disk) Free() error { return os.Remove(filepath.Join(d.dir, fillFile)) }
