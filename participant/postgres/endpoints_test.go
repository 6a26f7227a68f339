package postgres

import (
	"context"
	"fmt"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

// hang returns a Work that executes the payload, signals reached, and blocks until on is closed.
func hang(reached chan<- struct{}, on <-chan struct{}) Work {
	return func(ctx context.Context, tx pgx.Tx, w participant.Work) ([]byte, error) {
		result, err := Statements(ctx, tx, w)
		reached <- struct{}{}
		<-on
		return result, err
	}
}

// Two endpoints never execute the same id concurrently.
func TestEndpointsDoNotExecuteSameID(t *testing.T) {
	reached := make(chan struct{})
	on := make(chan struct{})
	b, one := openStore(t, Options{Work: hang(reached, on)})
	two := b.second()
	w := work("t", 1, addOne("k"))
	ended := startPrepare(within(t), one, w)
	<-reached
	_, err := two.Prepare(within(t), w)
	branchtest.MustBeTransient(t, err, "")
	close(on)
	if v := <-ended; v.Kind != pb.Vote_VOTE_PREPARED {
		t.Errorf("first endpoint: %v %s, want PREPARED", v.Kind, v.Message)
	}
	mustRun(t, two, w)
	b.mustCount("k", 1)
}

// When Rollback and Prepare race at two endpoints, the branch is never prepared after the acknowledged Rollback.
func TestRollbackAgainstPrepare(t *testing.T) {
	race(t, 0, func(one, two *store, w participant.Work) {
		ended := startPrepare(within(t), one, w) // any vote, or an error, will do
		branchtest.MustSettleSoon(t, two.Rollback, w, done)
		<-ended
		mustAbort(t, two, w, pb.Reason_SUPERSEDED)
	})
}

// When a Rollback races with a takeover by a newer attempt, the newer attempt can commit in either order.
func TestRollbackAgainstTakeOver(t *testing.T) {
	race(t, 1, func(one, two *store, w participant.Work) {
		newer := branchtest.Raw(w.ID, w.Attempt.Sequence+1000, string(w.Payload))
		mustPrepare(t, one, w)
		var wg sync.WaitGroup
		wg.Go(func() { _, _ = two.Rollback(within(t), w.Ref) })
		mustPrepare(t, one, newer)
		wg.Wait()
		mustSettle(t, two.Commit, newer, done)
	})
}

// race calls try for 40 branches, four at a time, and checks that each has the given effect.
func race(t *testing.T, effect int64, try func(one, two *store, w participant.Work)) {
	const branches, workers = 40, 4
	b, one := openStore(t, Options{})
	two := b.second()
	var wg sync.WaitGroup
	for first := range workers {
		wg.Go(func() {
			for i := first; i < branches; i += workers {
				try(one, two, next(addOne(fmt.Sprint("k", i))))
			}
		})
	}
	wg.Wait()
	mustHold(t, one)
	for i := range branches {
		b.mustCount(fmt.Sprint("k", i), effect)
	}
}

// A process dies while the server executes its PREPARE. A Rollback at another endpoint must not return DONE
// while the branch can still become prepared.
func TestLatePrepareLeavesNoOrphan(t *testing.T) {
	const preparing = "state = 'active' AND query LIKE 'PREPARE TRANSACTION%'"
	for name, oneTrip := range map[string]bool{"separate PREPARE": false, "pipelined PREPARE": true} {
		t.Run(name, func(t *testing.T) {
			b, s := openStore(t, Options{})
			b.do(
				"CREATE TABLE slow (n int)",
				"CREATE FUNCTION sleep() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(100); RETURN NULL; END $$",
				"CREATE CONSTRAINT TRIGGER sleeps AFTER INSERT ON slow DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION sleep()")
			proc := &process{}
			dies, err := b.openIn(within(t), proc, Options{prepareAtOnce: oneTrip})
			must(t, err)
			defer dies.Close()
			w := work("late", 1, sql("INSERT INTO slow VALUES (1)"), addOneNoResult("k"))
			ended := startPrepare(context.Background(), dies, w)
			waitFor(t, b.direct(), 1, preparing)
			proc.kill()
			if v := <-ended; v.Kind != 0 {
				t.Errorf("the dead process voted %v", v)
			}
			mustHold(t, s) // not listed yet, although PREPARE is running
			mustSettle(t, s.Rollback, w, done)
			waitFor(t, b.direct(), 0, preparing)
			mustHold(t, s)
			mustAbort(t, s, w, pb.Reason_SUPERSEDED)
			// Its locks are released.
			mustPrepare(t, s, work("next", 2, addOne("k")))
			b.mustCount("k", 0)
		})
	}
}

// A Rollback terminates the session of a process that hangs in the middle of a branch.
func TestRollbackTerminatesHungBranch(t *testing.T) {
	reached := make(chan struct{})
	resume := make(chan struct{})
	b, s := openStore(t, Options{Work: stepwise})
	stuck := mustOpen(t, Options{Name: "suite", DSN: b.dsn, Work: hang(reached, resume)})
	w := work("t", 1, addOne("k"))
	ended := startPrepare(context.Background(), stuck, w)
	<-reached
	mustSettle(t, s.Rollback, w, done)
	close(resume)
	if v := <-ended; v.Kind == pb.Vote_VOTE_PREPARED {
		t.Error("the branch was prepared after its rollback")
	}
	mustHold(t, s)
	mustAbort(t, s, w, pb.Reason_SUPERSEDED)
	b.mustCount("k", 0)
}
