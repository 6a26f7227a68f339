package reports

import (
	"cmp"
	"maps"
	"sync"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// Counts counts reports for the console's charts, over all leaderships of this process.
type Counts struct {
	mu        sync.Mutex        // guards the fields below
	rollbacks map[string]uint64 // by cause
	retried   uint64
}

func (c *Counts) addRollback(cause string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.rollbacks == nil {
		c.rollbacks = map[string]uint64{}
	}
	c.rollbacks[cmp.Or(cause, pb.Report_FAILURE_UNSPECIFIED.String())]++
}

func (c *Counts) addRetried() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.retried++
}

// Get returns the rollbacks by their cause, and the commits after a retry.
func (c *Counts) Get() (rollbacks map[string]uint64, retried uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return maps.Clone(c.rollbacks), c.retried
}
