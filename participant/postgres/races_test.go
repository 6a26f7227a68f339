package postgres

import (
	"context"
	"io"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

// P5. The response to PREPARE TRANSACTION is lost, although the branch is prepared. The vote must not be ABORTED.
func TestLostResponseToThePrepare(t *testing.T) {
	t.Parallel()
	b, settler := openStore(t, Options{})
	for _, inTime := range []bool{true, false} {
		ctx, cancel := context.WithCancel(within(t))
		defer cancel()
		var losing atomic.Bool
		s := mustOpen(t, Options{DSN: b.dsn, writeHook: func(write func() error) error {
			if err := write(); err != nil || !losing.Load() {
				return err
			}
			if !inTime {
				cancel()
			}
			return io.ErrUnexpectedEOF
		}})
		branchtest.Bind(t, s)

		losing.Store(true)
		w := next(addOneNoResult("k"))
		vote, err := s.Prepare(ctx, w)
		if prepared := vote.Kind == pb.Vote_VOTE_PREPARED; prepared != inTime || !prepared && err == nil {
			t.Errorf("in time: %t; got %+v, %v", inTime, vote, err)
		}
		mustSettle(t, settler.Commit, w, done)
	}
	b.mustCount("k", 2)
}

// Another endpoint writes an overlay while the branch runs. A repeated vote would have that overlay's result.
func TestNoVoteWithoutItsStoredResult(t *testing.T) {
	t.Parallel()
	var b *fixture
	b, s := openStore(t, Options{Work: func(ctx context.Context, _ pgx.Tx, w participant.Work) ([]byte, error) {
		_, err := b.direct().Exec(ctx, sqlPutOverlay, "suite", w.ID, sqlbranch.NewOverlay(w.Ref, nil).Encode(), nil)
		return []byte("1"), err
	}})
	if vote, _ := s.Prepare(within(t), branchtest.NextRaw("")); vote.Kind == pb.Vote_VOTE_PREPARED {
		t.Errorf("got %+v", vote)
	}
	mustHold(t, s)
}

func TestLargeResultIsNotPrepared(t *testing.T) {
	t.Parallel()
	_, s := openStore(t, Options{Work: func(context.Context, pgx.Tx, participant.Work) ([]byte, error) {
		return make([]byte, fsm.MaxResultBytes+1), nil
	}})
	mustAbort(t, s, branchtest.NextRaw(""), pb.Reason_INVALID, "result")
}
