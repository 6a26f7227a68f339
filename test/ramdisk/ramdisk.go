// Package ramdisk keeps the temporary files of tests in memory, where syncs are free. This is safe for crash
// tests, because written data survives the kill of a process.
package ramdisk

import (
	"os"
	"syscall"
)

const (
	dir     = "/dev/shm"
	minFree = 4 << 30 // bytes; containers often have 64 MiB
)

// Use points TMPDIR to the RAM disk if it is unset and there is enough space. Build programs elsewhere: the RAM
// disk may be mounted noexec.
func Use() {
	var fs syscall.Statfs_t
	if os.Getenv("TMPDIR") == "" && syscall.Statfs(dir, &fs) == nil && uint64(fs.Bavail)*uint64(fs.Bsize) >= minFree {
		_ = os.Setenv("TMPDIR", dir) // only an optimization
	}
}
