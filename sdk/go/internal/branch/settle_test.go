package branch

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// lateAbsence is a database that finds no marker, but answers only when the watch is over.
type lateAbsence struct{ protocol }

func (lateAbsence) outcome(ctx context.Context, _ Conn) (string, error) {
	<-ctx.Done()
	return "absent", nil
}

type idleConn struct{ Conn }

func (idleConn) Release(bool) {}

func TestMarkerThatIsMissingAfterItsLifeProvesNoRollback(t *testing.T) {
	b := &Branch{
		Pool:       &Pool{Connect: func(context.Context) (Conn, error) { return idleConn{}, nil }},
		scope:      &Scope{Remaining: func() time.Duration { return 100*time.Millisecond - markerLife }},
		protocol:   lateAbsence{},
		connectCtx: context.Background(),
	}
	if _, known := b.AwaitOutcome(); known {
		t.Error("the outcome is known")
	}
}

// recordedEnd is a database that records how its branch was ended.
type recordedEnd struct {
	protocol
	ends []string
}

func (p *recordedEnd) rollback(context.Context) error {
	p.ends = append(p.ends, "rollback")
	return nil
}

func (*recordedEnd) maySettle() bool { return true }

func (p *recordedEnd) settle(_ context.Context, commit bool) error {
	p.ends = append(p.ends, fmt.Sprintf("settle(%t)", commit))
	return nil
}

// Only the cluster's decision ends a prepared branch, and a branch that has ended may no longer have its connection.
func TestRollbackEndsOnlyARunningBranch(t *testing.T) {
	for state, want := range map[state][]string{begun: {"rollback"}, parked: {"rollback"}, prepared: {"settle(true)"}, completed: nil} {
		database := &recordedEnd{}
		b := &Branch{Conn: idleConn{}, protocol: database, state: state, scope: &Scope{Failures: wire.NewFailures()}}
		b.Rollback(context.Background())
		if err := b.Settle(context.Background(), true); err != nil || !slices.Equal(database.ends, want) {
			t.Errorf("state %d: got %v, %v, want %v", state, database.ends, err, want)
		}
	}
}

// unknownLevel is a database that cannot tell whether a branch's reads were protected.
type unknownLevel struct {
	recordedEnd
	rollbackErr error
}

func (p *unknownLevel) rollback(context.Context) error { return p.rollbackErr }

func (*unknownLevel) protectedReads(context.Context, string) (string, error) { return "", errQuery }

// L3. However a branch ends, a later write must not be able to lose an update unnoticed.
func TestReadsOfAnUnknownLevelAreNotHidden(t *testing.T) {
	ctx := context.Background()
	newBranch := func(state state, rollbackErr error) *Branch {
		b := &Branch{
			Conn:       idleConn{},
			Pool:       &Pool{Connect: func(context.Context) (Conn, error) { return idleConn{}, nil }},
			Effects:    Effects{Queried: true},
			scope:      &Scope{Ctx: ctx, Failures: wire.NewFailures(), Reads: &ProtectedReads{WriteMayFollow: func() bool { return true }}},
			protocol:   &unknownLevel{rollbackErr: rollbackErr},
			state:      state,
			connectCtx: ctx,
		}
		b.receipt.Participant = "bank"
		return b
	}

	for _, rollbackErr := range []error{nil, errQuery} {
		b := newBranch(begun, rollbackErr)
		b.Rollback(ctx)
		if b.scope.Reads.Failure() == nil || b.scope.Failures.Failure() == nil {
			t.Errorf("after a rollback with the error %v, the reads count as known or the run goes on", rollbackErr)
		}
	}

	b := newBranch(prepared, nil)
	if err := b.Withdraw(ctx); err != nil || !slices.Equal(b.scope.Reads.Participants(), []string{"bank"}) {
		t.Errorf("a withdrawn branch reports reads in %v, %v", b.scope.Reads.Participants(), err)
	}
}
