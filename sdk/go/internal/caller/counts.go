package caller

import (
	"math"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
)

// Some transactions send the cluster no request: those that the concurrency limit rejects, and those that succeed
// without the cluster. A report must not cost them one, so the client only counts them, and adds the counts to its next
// report. See rule L14 in docs/design/libraries/caller.md.

const (
	maxRejections, maxSuccesses = 16, 100 // entries, including the one for otherName
	otherName                   = "(other)"
)

// counts holds the numbers of transactions, by name, that the client has not reported yet.
type counts struct {
	maxEntries int
	pending    atomic.Bool // whether there are any counts, so that a report usually needs no lock

	mu     sync.Mutex
	byName map[string]uint32
}

func (c *counts) add(name string, n uint32) {
	name = shortName(name)

	c.mu.Lock()
	defer c.mu.Unlock()
	if c.byName == nil {
		c.byName = map[string]uint32{}
	}
	if _, isKnown := c.byName[name]; !isKnown && len(c.byName) >= c.maxEntries-1 {
		name = otherName
	}
	c.byName[name] += min(n, math.MaxUint32-c.byName[name])
	c.pending.Store(true)
}

// take returns the counts and forgets them. Call it only for a request that is about to be sent.
func (c *counts) take() (entries []cluster.Count) {
	if !c.pending.Load() {
		return nil
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	for name, count := range c.byName {
		entries = append(entries, cluster.Count{Name: name, Count: count})
	}
	clear(c.byName)
	c.pending.Store(false)
	return entries
}
