package api

import (
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/fsm"
)

// sortedLifetime is how long the memory stays in use.
const sortedLifetime = time.Minute

// sortedRecords lets the pages of a long list share one sort.
type sortedRecords [fsm.NewestFirst + 1]atomic.Pointer[fsm.SortedRecords]

func (s *sortedRecords) of(snapshot *fsm.Snapshot, order fsm.Order) *fsm.SortedRecords {
	kept := &s[order]
	sorted := kept.Load()
	if sorted != nil && sorted.Suits(snapshot) {
		return sorted
	}

	sorted = snapshot.Sort(order)
	if kept.Swap(sorted) == nil {
		time.AfterFunc(sortedLifetime, func() { kept.Store(nil) })
	}
	return sorted
}
