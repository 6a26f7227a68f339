// Package ramdisk keeps the temporary files of tests in memory, where syncs are free. It is not public: its API may
// change in any release. This is safe for crash tests, because written data survives the kill of a process.
package ramdisk

import (
	"os"
	"syscall"
)

const (
	dir     = "/dev/shm"
	minFree = 4 << 30    // bytes; containers often have 64 MiB
	tmpfs   = 0x01021994 // the type of the file system, from statfs(2)
)

// Use sets TMPDIR to /dev/shm if TMPDIR is unset and 4 GiB are free there. Build programs elsewhere: the RAM
// disk may be mounted noexec.
func Use() {
	var fs syscall.Statfs_t
	if os.Getenv("TMPDIR") == "" && syscall.Statfs(dir, &fs) == nil && uint64(fs.Bavail)*uint64(fs.Bsize) >= minFree {
		_ = os.Setenv("TMPDIR", dir) // only an optimization
	}
}

// InMemory reports whether path is on a tmpfs.
func InMemory(path string) bool {
	var fs syscall.Statfs_t
	return syscall.Statfs(path, &fs) == nil && fs.Type == tmpfs
}
