package branchtest

import "time"

// WatchedUntil returns the argument of mark_branch and branch_outcome: a minute from now, or 0 for a branch that is not watched.
func WatchedUntil(watched bool) int64 {
	if !watched {
		return 0
	}
	return time.Now().Add(time.Minute).UnixMilli()
}
