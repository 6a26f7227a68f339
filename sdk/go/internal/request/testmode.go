package request

import (
	"context"
	"errors"
)

// testProtocol makes a branch an ordinary transaction, which stays open until it is settled. It needs none of the
// agent's routines, so it knows about writes only from the text of the statements.
type testProtocol struct {
	b   *Branch
	end func(commit bool) error // nil until the transaction has begun
}

func (p *testProtocol) begin(ctx context.Context) (err error) {
	version, _ := first(p.b.conn.Query(ctx, selectVersion)) // SQLite and mocks answer with an error
	p.b.postgres = isPostgres(version)

	p.end, err = p.b.conn.Begin(context.WithoutCancel(ctx), p.b.isolation)
	return err
}

func (p *testProtocol) rollback(context.Context) error {
	if p.end == nil {
		return nil
	}
	return p.end(false)
}

func (p *testProtocol) needsPrepare(context.Context) (bool, error)    { return true, nil }
func (p *testProtocol) prepare(context.Context) error                 { return nil }
func (p *testProtocol) endRead(context.Context) error                 { return p.end(true) }
func (p *testProtocol) settle(_ context.Context, commit bool) error   { return p.end(commit) }
func (p *testProtocol) beforeRead(context.Context, *Tx) error         { return nil }
func (p *testProtocol) hasWritten(context.Context, *Tx) (bool, error) { return false, nil }

func (p *testProtocol) outcome(context.Context, Conn) (string, error) {
	return "", errors.ErrUnsupported
}
