package sim

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"regexp"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

var bubble = regexp.MustCompile(`synctest bubble \d+`)

// inBubble runs f in virtual time and panics if f leaks a goroutine. Goroutines that wait for a Raft future are
// exempt, because Raft never resolves futures that are still queued at shutdown (raft#498).
func inBubble(t *testing.T, f func()) {
	t.Helper()
	id := ""
	defer func() {
		if r := recover(); r != nil && (!strings.Contains(fmt.Sprint(r), "blocked goroutines remain") || !onlyFutures(id)) {
			panic(r)
		}
	}()
	synctest.Test(t, func(*testing.T) {
		own := make([]byte, 1<<10)
		id = string(bubble.Find(own[:runtime.Stack(own, false)]))
		f()
	})
}

// onlyFutures reports whether all remaining goroutines of bubble id wait for a Raft future.
func onlyFutures(id string) bool {
	buffer := make([]byte, 64<<20)
	for _, g := range bytes.Split(buffer[:runtime.Stack(buffer, true)], []byte("\n\n")) {
		if string(bubble.Find(g)) == id && !bytes.Contains(g, []byte("raft.(*deferError).Error")) {
			fmt.Printf("goroutine leaked in %s: %s\n", id, g)
			return false
		}
	}
	return true
}

// openFiles returns the files under dir that this process has open.
func openFiles(dir string) (list []string) {
	all, _ := os.ReadDir("/proc/self/fd") // Linux only
	for _, f := range all {
		if path, err := os.Readlink("/proc/self/fd/" + f.Name()); err == nil && strings.HasPrefix(path, dir+"/") {
			list = append(list, path)
		}
	}
	return list
}

// sleep waits for d or until ctx is done.
func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// poll waits for a condition in virtual time, and reports whether it holds.
func poll(limit time.Duration, ok func() bool) bool {
	for deadline := time.Now().Add(limit); !ok(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(deadline) {
			return false
		}
	}
	return true
}

// upTo returns a random duration below d.
func upTo(random *rand.Rand, d time.Duration) time.Duration {
	return time.Duration(random.Int64N(int64(d)))
}

// guard is a mutex for the fields that follow it.
type guard struct{ mu sync.Mutex }

func (g *guard) withLock(f func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	f()
}
