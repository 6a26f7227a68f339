package branch

import (
	"sync"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// lastReceipts has the last receipt that PostgreSQL has returned on each connection of a pool. A restart or failover
// makes a receipt outdated, but also ends its connection. The zero value is empty.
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

// put remembers a receipt. A pool does not tell which connections it has closed, so put starts afresh when they clearly
// outnumber the open ones.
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
