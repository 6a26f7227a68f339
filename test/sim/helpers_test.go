package sim

import (
	"context"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"time"
)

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
