package caller

import (
	"slices"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
)

// A transaction that the concurrency limit rejects must not cost the overloaded system a request. The client therefore
// only counts it, and adds the counts to its next report. See rule L14 in docs/design/libraries/caller.md.

const (
	maxRejections = 16 // entries, of which the last is otherName
	otherName     = "(other)"
)

// rejections holds the counts that the client has not reported yet. The zero value is ready to use.
type rejections struct {
	pending atomic.Bool // whether there are any counts, so that a report usually needs no lock

	mu     sync.Mutex
	counts []cluster.Rejection
}

func (rs *rejections) add(name string) {
	rs.mu.Lock()
	defer rs.mu.Unlock()

	name = shortName(name)
	if isFull := len(rs.counts) >= maxRejections-1; isFull && rs.index(name) < 0 {
		name = otherName
	}
	if rs.index(name) < 0 {
		rs.counts = append(rs.counts, cluster.Rejection{Name: name})
	}
	rs.counts[rs.index(name)].Count++
	rs.pending.Store(true)
}

func (rs *rejections) index(name string) int {
	return slices.IndexFunc(rs.counts, func(r cluster.Rejection) bool { return r.Name == name })
}

// take returns the counts and forgets them. Call it only for a request that is about to be sent.
func (rs *rejections) take() []cluster.Rejection {
	if !rs.pending.Load() {
		return nil
	}

	rs.mu.Lock()
	defer rs.mu.Unlock()
	counts := rs.counts
	rs.counts = nil
	rs.pending.Store(false)
	return counts
}
