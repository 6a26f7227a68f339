package main

import (
	"context"
	"database/sql"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// A request of a real application reads much more than it writes. In these experiments, a transfer reads this many
// accounts in each database before it changes one.
const (
	readsOfRequest = 10
	requestCallers = 16
)

// The systems of requestCost; their names begin with that of the server. narayana adds withReads to its own.
const (
	withReads      = ", ten reads"
	requestByHand  = inSteps + withReads
	requestLibrary = ownDatabases + withReads
)

// requestCost compares such transfers through sdk/go with a loop that sends the same statements by hand.
func requestCost(ctx context.Context, b *bench, start func() *server) {
	db := start()
	library, pools := b.startRequests(ctx, db)
	byHand := &system{name: db.name + requestByHand, nodes: pids(), others: db.processes, do: func(ctx context.Context, _ int, number uint64) error {
		return db.commitByHand(ctx, pools, number, both, func(i int, conn *sql.Conn) error { return db.readAndWrite(ctx, conn, i, number) })
	}}
	rows := []row{{byHand, requestCallers, false}, {library, requestCallers, true}}

	b.measureRows(ctx, rows...)
	transferred(ctx, pools)
}

// startRequests starts a cluster with two ledgers.
func (b *bench) startRequests(ctx context.Context, db *server) (*system, [2]*sql.DB) {
	c, dsns := b.newTestbed("requests").startLedgers(ctx, db)

	pools, client := b.openPools(db, dsns), c.library(c.Nodes...)
	wrapped := [2]*sql.DB{concordat.WrapDB(pools[0]), concordat.WrapDB(pools[1])}

	s := c.system(db.name+requestLibrary, nil, db.processes, nil)
	s.do = func(ctx context.Context, _ int, number uint64) error {
		_, err := client.Transaction(ctx, func(ctx context.Context) error {
			return inOrder(func(i int) error { return db.readAndWrite(ctx, wrapped[i], i, number) })
		})
		return err
	}
	return s, pools
}

// queryer is a pool or a connection.
type queryer interface {
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
}

// readAndWrite is the work of a request in database i.
func (db *server) readAndWrite(ctx context.Context, q queryer, i int, number uint64) error {
	for offset := range uint64(readsOfRequest) {
		var balance int64
		if err := q.QueryRowContext(ctx, "SELECT balance FROM acct WHERE id = "+db.parameter, (number+offset)%accounts).Scan(&balance); err != nil {
			return err
		}
	}

	_, err := q.ExecContext(ctx, work[i]+db.parameter, number%accounts)
	return err
}
