package branch

import (
	"sync"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// lastReceipts caches the latest receipt that PostgreSQL returned on each connection. Part of a receipt comes from the
// server, and stays the same until a restart or failover. The library reuses that part to build the next receipt
// without a round trip. The cache is per connection, because a restart or failover also closes the connections. The
// zero value is an empty cache.
type lastReceipts struct {
	mu           sync.Mutex
	byConnection map[any]wire.Receipt // the keys are from Conn.Physical
}

func (l *lastReceipts) get(physical any) (wire.Receipt, bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	receipt, ok := l.byConnection[physical]
	return receipt, ok
}

// put caches a receipt. Pools do not report closed connections, so the cache is reset when it grows to more than twice
// the number of open connections.
func (l *lastReceipts) put(physical any, receipt wire.Receipt, open int) {
	if physical == nil {
		return
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if l.byConnection == nil || len(l.byConnection) > 2*open {
		l.byConnection = map[any]wire.Receipt{}
	}
	l.byConnection[physical] = receipt
}

func (l *lastReceipts) clear() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.byConnection = nil
}
