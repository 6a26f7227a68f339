package store

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// disk wraps Pebble's file system. It makes the first failed write fatal (P15), where Pebble might retry.
//
// It also detects truncation. Pebble treats a log or manifest with a missing end as a write torn by a crash and
// opens without it, which could lose a vote that was already sent. So the file SYNCED holds a mark for each log
// and manifest: its synced length and checksum, which Open verifies. A mark is written after the sync and is
// not synced itself, so after a power loss it may be older than its file, but never newer.
type disk struct {
	vfs.FS
	store *Store
	marks vfs.File

	mu    sync.Mutex // guards names
	names []string   // file name for each slot of SYNCED; empty if the slot is free
}

const (
	marksName = "SYNCED"
	markBytes = 64 // length (8), checksum (4), padded file name (48), checksum of the mark (4)
	// zeroBytes is the maximum number of zeros written ahead of a log's end. Syncing allocated blocks needs no file
	// system journal commit.
	zeroBytes = 256 << 10
)

// Pebble's write categories for the files that get a mark.
const (
	logCategory      vfs.DiskWriteCategory = "pebble-wal"
	manifestCategory vfs.DiskWriteCategory = "pebble-manifest"
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// failIfFatal returns err, and stops the store unless err is nil or os.ErrNotExist.
func (d *disk) failIfFatal(path string, err error) error {
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		_ = d.store.failIfFatal(writeError(path, err))
	}
	return err
}

func (d *disk) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := d.FS.Create(name, category)
	if err == nil && category == manifestCategory { // the directory entry must be durable before the first mark
		err = d.syncDir(d.PathDir(name))
	}
	return d.wrap(f, name, category, 0), d.failIfFatal(name, err)
}

func (d *disk) OpenDir(name string) (vfs.File, error) {
	f, err := d.FS.OpenDir(name)
	return d.wrap(f, name, vfs.WriteCategoryUnspecified, 0), d.failIfFatal(name, err)
}

// ReuseForWrite recycles an old log file.
func (d *disk) ReuseForWrite(oldName, newName string, category vfs.DiskWriteCategory) (vfs.File, error) {
	info, err := d.Stat(oldName)
	if err = errors.Join(err, d.dropMark(oldName)); d.failIfFatal(oldName, err) != nil {
		return nil, err
	}
	f, err := d.FS.ReuseForWrite(oldName, newName, category)
	return d.wrap(f, newName, category, info.Size()), d.failIfFatal(newName, err)
}

func (d *disk) Remove(name string) error {
	if err := d.dropMark(name); err != nil {
		return d.failIfFatal(name, err)
	}
	return d.failIfFatal(name, d.FS.Remove(name))
}

func (d *disk) Rename(oldName, newName string) error {
	return d.failIfFatal(newName, d.FS.Rename(oldName, newName))
}

func (d *disk) wrap(f vfs.File, path string, category vfs.DiskWriteCategory, size int64) vfs.File {
	wrapped := &file{File: f, disk: d, path: path, slot: -1, isLog: category == logCategory, size: size}
	if wrapped.isLog || category == manifestCategory {
		wrapped.slot = d.allocateSlot(filepath.Base(path))
	}
	return wrapped
}

func (d *disk) syncDir(name string) error {
	dir, err := d.FS.OpenDir(name)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// allocateSlot reserves a slot in SYNCED for a new file.
func (d *disk) allocateSlot(name string) int {
	d.mu.Lock()
	defer d.mu.Unlock()
	i := slices.Index(d.names, "")
	if i < 0 {
		i = len(d.names)
		d.names = append(d.names, "")
	}
	d.names[i] = name
	return i
}

// dropMark durably clears the mark of a file that is about to be removed or recycled.
func (d *disk) dropMark(path string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	i := slices.Index(d.names, filepath.Base(path))
	if i < 0 {
		return nil
	}
	d.names[i] = ""
	_, err := d.marks.WriteAt(make([]byte, markBytes), int64(i*markBytes))
	return errors.Join(err, d.marks.SyncData())
}

// file is a sequentially written file that updates its mark after each sync.
type file struct {
	vfs.File
	disk    *disk
	path    string
	slot    int // in SYNCED, or -1
	isLog   bool
	size    int64
	written int64
	sum     uint32 // checksum of the written bytes
}

// Preallocate does nothing for a log, which Write extends with zeros instead.
func (f *file) Preallocate(offset, length int64) error {
	if f.isLog {
		return nil
	}
	return f.File.Preallocate(offset, length)
}

func (f *file) Write(b []byte) (int, error) {
	if end := f.written + int64(len(b)); f.isLog && end > f.size {
		ahead := min(zeroBytes, int64(f.disk.store.options.MemTableBytes)) // a log is about as large as the memtable
		zeros := make([]byte, end-f.size+ahead)
		if _, err := f.WriteAt(zeros, f.size); f.disk.failIfFatal(f.path, err) != nil {
			return 0, err
		}
		f.size += int64(len(zeros))
	}
	if f.slot >= 0 {
		f.sum = crc32.Update(f.sum, castagnoli, b)
	}
	n, err := f.File.Write(b)
	f.written += int64(n)
	return n, f.disk.failIfFatal(f.path, err)
}

func (f *file) Sync() error     { return f.afterSync(f.File.Sync()) }
func (f *file) SyncData() error { return f.afterSync(f.File.SyncData()) }

// afterSync writes the file's mark if the sync succeeded.
func (f *file) afterSync(err error) error {
	if err == nil && f.slot >= 0 {
		b := make([]byte, 0, markBytes)
		b = binary.BigEndian.AppendUint64(b, uint64(f.written))
		b = binary.BigEndian.AppendUint32(b, f.sum)
		b = append(b, filepath.Base(f.path)...)
		b = b[:markBytes-4]
		b = binary.BigEndian.AppendUint32(b, crc32.Checksum(b, castagnoli))
		_, err = f.disk.marks.WriteAt(b, int64(f.slot*markBytes))
	}
	return f.disk.failIfFatal(f.path, err)
}

// openMarks opens SYNCED in dir and verifies the files against their marks.
func (d *disk) openMarks(dir string) error {
	path := d.PathJoin(dir, marksName)
	marks, err := d.OpenReadWrite(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	d.marks = marks
	all, err := io.ReadAll(d.marks)
	if err != nil {
		return err
	}
	for b := range slices.Chunk(all, markBytes) {
		if len(bytes.Trim(b, "\x00")) == 0 {
			d.names = append(d.names, "")
			continue
		}
		if len(b) < markBytes || crc32.Checksum(b[:markBytes-4], castagnoli) != binary.BigEndian.Uint32(b[markBytes-4:]) {
			return corruptError(path, "the checksum does not match")
		}
		name := string(bytes.TrimRight(b[12:markBytes-4], "\x00"))
		if err := d.verifyFile(d.PathJoin(dir, name), int64(binary.BigEndian.Uint64(b)), binary.BigEndian.Uint32(b[8:])); err != nil {
			return err
		}
		d.names = append(d.names, name)
	}
	return nil
}

// verifyFile checks that the first length bytes of a file have the checksum sum.
func (d *disk) verifyFile(path string, length int64, sum uint32) error {
	f, err := d.Open(path)
	if errors.Is(err, os.ErrNotExist) {
		return corruptError(path, "the file is missing")
	} else if err != nil {
		return err
	}
	found := crc32.New(castagnoli)
	n, err := io.Copy(found, io.LimitReader(f, length))
	if err = errors.Join(err, f.Close()); err != nil {
		return err
	}
	switch {
	case n < length:
		return corruptError(path, fmt.Sprintf("the file is truncated: it has %d bytes, and %d were synced", n, length))
	case found.Sum32() != sum:
		return corruptError(path, fmt.Sprintf("the checksum of the %d bytes that were synced does not match", length))
	}
	return nil
}
