package database

import "golang.org/x/sys/unix"

// zombie is SZOMB in sys/proc.h.
const zombie = 5

// processes returns the parent of each process that has not exited.
func processes() map[int]int {
	parents := map[int]int{}
	all, _ := unix.SysctlKinfoProcSlice("kern.proc.all")
	for _, p := range all {
		if p.Proc.P_stat != zombie {
			parents[int(p.Proc.P_pid)] = int(p.Eproc.Ppid)
		}
	}
	return parents
}
