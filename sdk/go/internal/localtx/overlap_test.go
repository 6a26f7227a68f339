package localtx

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

func newScope() *Scope {
	ctx := context.Background()
	failures := wire.NewFailures()
	return &Scope{Scope: &branch.Scope{Ctx: ctx, LockWait: time.Hour, Failures: failures}, Turns: NewTurns(ctx, "id", failures)}
}

// A statement releases the request lock while it waits for a writer. In the meantime, its call can fail and the held
// branch can pass to the next call.
func TestWaitingStatementEndsWithItsOwnCall(t *testing.T) {
	failed, next := newScope(), newScope()
	b := &Branch{Branch: &branch.Branch{}}
	b.PassTo(failed)
	writer := &Tx{scope: failed, branch: b, Writes: branch.Writes{Wrote: true}, goroutine: "another", ended: make(chan struct{})}
	b.current = writer

	err := failed.Turns.InTurn(context.Background(), func() error {
		go func() {
			failed.Turns.End()
			defer failed.Turns.EndTurn()
			b.PassTo(next)
			close(writer.ended)
		}()

		s := &Statement{Ctx: context.Background(), branch: b, tx: &Tx{scope: failed, branch: b, implicit: true}}
		_, err := s.awaitWriter()
		return err
	})
	if !errors.Is(err, wire.ErrNoTransaction) {
		t.Errorf("got the error %v, so the statement would run in the next call", err)
	}
}
