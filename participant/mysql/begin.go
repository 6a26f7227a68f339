package mysql

import (
	"context"
	"database/sql/driver"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/rpc/pb"
)

var errNestedBegin = abort.Errorf(pb.Reason_UNSUPPORTED, "the connection is already in a transaction: do not call BeginTx")

// BeginTx is rejected in a branch, with a clearer error than the server gives.
func (c *conn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	if c.oneUse {
		return nil, errNestedBegin
	}
	if _, err := c.driverConn.BeginTx(ctx, options); err != nil {
		return nil, err
	}
	return transaction{ctx, c.driverConn}, nil
}

// rollbackTimeout is how long a ROLLBACK may take before its connection is closed, which has the same effect.
const rollbackTimeout = time.Second

// transaction replaces the driver's, whose Commit and Rollback have no time limit. They would keep their connection for
// as long as the server is silent, or waits for a semisynchronous replica that has become the primary.
type transaction struct {
	ctx  context.Context // of BeginTx
	conn driverConn
}

func (t transaction) Commit() error { return t.end(t.ctx, "COMMIT") }

func (t transaction) Rollback() error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(t.ctx), rollbackTimeout)
	defer cancel()
	return t.end(ctx, "ROLLBACK")
}

// end closes the connection after an error, because the transaction may still be open.
func (t transaction) end(ctx context.Context, statement string) error {
	_, err := t.conn.ExecContext(ctx, statement, nil)
	if err != nil {
		_ = t.conn.Close()
	}
	return err
}
