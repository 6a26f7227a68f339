package sim

import (
	"bytes"
	"fmt"
	"os"
	"regexp"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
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
