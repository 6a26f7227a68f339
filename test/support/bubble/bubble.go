// Package bubble runs tests of whole clusters in the virtual time of testing/synctest. It is not public: its API may
// change in any release.
package bubble

import (
	"fmt"
	"regexp"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
)

// label is how a stack trace names the bubble of its goroutine.
var label = regexp.MustCompile(`synctest bubble \d+`)

// Run is synctest.Test, and fails the test if f leaks a goroutine. Goroutines that wait for a Raft future are exempt,
// because Raft never resolves futures that are still queued at shutdown (raft#498).
func Run(t *testing.T, f func(*testing.T)) {
	t.Helper()
	id := ""
	defer func() {
		r := recover()
		if r == nil {
			return
		}
		if !strings.Contains(fmt.Sprint(r), "blocked goroutines remain") {
			panic(r)
		}

		for stack := range strings.SplitSeq(stacks(64<<20, true), "\n\n") {
			if label.FindString(stack) == id && !strings.Contains(stack, "raft.(*deferError).Error") {
				t.Errorf("leaked %s", stack)
			}
		}
	}()

	synctest.Test(t, func(t *testing.T) {
		id = label.FindString(stacks(1<<10, false))
		f(t)
	})
}

// stacks returns up to limit bytes of the stack trace of this goroutine, or of all.
func stacks(limit int, all bool) string {
	buffer := make([]byte, limit)
	return string(buffer[:runtime.Stack(buffer, all)])
}
