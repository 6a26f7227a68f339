package postgres

import (
	"context"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A process dies while the server executes its PREPARE. A Rollback at another endpoint must not return DONE
// while the branch can still become prepared.
func TestLatePrepareLeavesNoOrphan(t *testing.T) {
	const preparing = "state = 'active' AND query LIKE 'PREPARE TRANSACTION%'"
	for name, oneTrip := range map[string]bool{"separate PREPARE": false, "pipelined PREPARE": true} {
		t.Run(name, func(t *testing.T) {
			b, s := openStore(t, Options{})
			do(t, connect(t, b.dsn),
				"CREATE TABLE slow (n int)",
				"CREATE FUNCTION sleep() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(10); RETURN NULL; END $$",
				"CREATE CONSTRAINT TRIGGER sleeps AFTER INSERT ON slow DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION sleep()")
			proc := &process{}
			dies, err := b.openIn(within(t, testTimeout), proc, Options{prepareAtOnce: oneTrip})
			if err != nil {
				t.Fatal(err)
			}
			defer dies.Close()
			w := b.work("late", 1, sql("INSERT INTO slow VALUES (1)"), addOneNoResult("k"))
			ended := make(chan participant.Vote, 1)
			go func() {
				v, _ := dies.Prepare(context.Background(), w)
				ended <- v
			}()
			b.waitFor(1, preparing)
			proc.kill()
			if v := <-ended; v.Kind != 0 {
				t.Errorf("the dead process voted %v", v)
			}
			b.mustHold(s) // not listed yet, although PREPARE is running
			b.mustSettle(s.Rollback(within(t, time.Minute), w.Ref))
			b.waitFor(0, preparing)
			b.mustHold(s)
			b.mustAbort(s, w, pb.Reason_SUPERSEDED)
			// Its locks are released.
			b.mustPrepare(s, b.work("next", 2, addOne("k")))
			b.mustCount("k", 0)
		})
	}
}

// A Rollback terminates the session of a process that hangs in the middle of a branch.
func TestRollbackTerminatesHungBranch(t *testing.T) {
	reached, resume := make(chan struct{}), make(chan struct{})
	b, s := openStore(t, Options{Work: Statements})
	stuck, err := Open(within(t, testTimeout), Options{Name: "suite", DSN: b.dsn, Work: hang(reached, resume)})
	if err != nil {
		t.Fatal(err)
	}
	defer stuck.Close()
	if _, err := stuck.Identity(within(t, testTimeout)); err != nil {
		t.Fatal(err)
	}
	w := b.work("t", 1, addOne("k"))
	ended := make(chan participant.Vote, 1)
	go func() {
		v, _ := stuck.Prepare(context.Background(), w)
		ended <- v
	}()
	<-reached
	b.mustSettle(s.Rollback(within(t, testTimeout), w.Ref))
	close(resume)
	if v := <-ended; v.Kind == pb.Vote_VOTE_PREPARED {
		t.Error("the branch was prepared after its rollback")
	}
	b.mustHold(s)
	b.mustAbort(s, w, pb.Reason_SUPERSEDED)
	b.mustCount("k", 0)
}
