package postgres

import (
	"context"
	"fmt"
	"regexp"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/conformance"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// prepareMany prepares n branches.
func (b *fixture) prepareMany(s *Store, n int) (list []participant.Work, refs map[string]participant.Ref) {
	b.t.Helper()
	refs = map[string]participant.Ref{}
	for i := range n {
		w := b.work(fmt.Sprintf("t%d", i), uint64(i)+1, addOne("k"+fmt.Sprint(i)))
		b.mustPrepare(s, w)
		list, refs[w.ID] = append(list, w), w.Ref
	}
	return list, refs
}

// A batch confirms ordinary branches and leaves the others to settle: branches that were settled manually,
// taken over by a newer attempt and, for a rollback, locked by another endpoint or prepared after a tombstone.
func TestBatchSkipsUnusualBranches(t *testing.T) {
	const done, rolledBack, committed, other = pb.Settled_SETTLED_DONE, pb.Settled_HEURISTIC_ROLLBACK, pb.Settled_HEURISTIC_COMMIT, pb.Settled_SETTLED_UNSPECIFIED
	for _, c := range []struct {
		d         decision
		confirmed []bool
		settled   []pb.Settled
		counts    []int64
	}{
		{commit, []bool{false, false, true, true, false, true, true}, []pb.Settled{rolledBack, done, done, done, other, done, done}, []int64{0, 1, 1, 1, 0, 1, 1}},
		{rollBack, []bool{true, false, true, false, false, true, false}, []pb.Settled{done, committed, done, done, other, done, done}, []int64{0, 1, 0, 0, 0, 0, 0}},
	} {
		t.Run(string(c.d), func(t *testing.T) {
			b, s := openStore(t, Options{})
			list, refs := b.prepareMany(s, 6)
			direct := connect(t, b.dsn)
			do(t, direct, "ROLLBACK PREPARED '"+s.owner().GID(list[0].Ref)+"'", "COMMIT PREPARED '"+s.owner().GID(list[1].Ref)+"'",
				fmt.Sprintf("SELECT pg_advisory_lock(%d)", s.owner().LockKey(list[3].ID)))
			newer := b.work(list[4].ID, 100, addOne("k4"))
			b.mustPrepare(b.second(), newer)
			refused, again := b.work("t6", 50, addOne("k6")), b.work("t6", 51, addOne("k6"))
			b.mustSettle(s.Rollback(within(t, testTimeout), refused.Ref))
			b.mustPrepare(s, again)
			list, refs["t6"] = append(list, again), again.Ref

			confirmed := s.batcherOf(c.d).run(refs)
			do(t, direct, "SELECT pg_advisory_unlock_all()")
			for i, w := range list {
				if confirmed[w.Ref] != c.confirmed[i] {
					t.Errorf("%s is confirmed: %v, want %v", w.ID, confirmed[w.Ref], c.confirmed[i])
				}
				if st, err := s.settle(within(t, testTimeout), w.Ref, c.d); err != nil || st.Settled != c.settled[i] {
					t.Errorf("%s: %v, %v; want %v", w.ID, st, err, c.settled[i])
				}
				b.mustCount("k"+fmt.Sprint(i), c.counts[i])
				if i != 4 {
					b.mustAbort(s, w, pb.Reason_SUPERSEDED)
				}
			}
			b.mustSettle(s.Commit(within(t, testTimeout), newer.Ref))
			b.mustCount("k4", 1)
			var locks, overlays int
			if err := direct.QueryRow(within(t, testTimeout), `SELECT (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'
				AND database = (SELECT oid FROM pg_database WHERE datname = current_database())), (SELECT count(*) FROM concordat.overlay)`,
			).Scan(&locks, &overlays); err != nil || locks != 0 || overlays != 0 {
				t.Errorf("%d locks and %d overlays are left, %v", locks, overlays, err)
			}
		})
	}
}

// After a crash before or after any write of a batch, nothing is confirmed and repeating the decisions succeeds.
func TestCrashDuringBatch(t *testing.T) {
	for _, d := range []decision{commit, rollBack} {
		for _, when := range []conformance.When{conformance.Before, conformance.After} {
			for write := range int64(2) {
				t.Run(fmt.Sprintf("%s %v write %d", d, when, write+1), func(t *testing.T) {
					b, s := openStore(t, Options{})
					list, refs := b.prepareMany(s, 4)
					b.when = when
					b.countdown.Store(write + 1)
					if confirmed := s.batcherOf(d).run(refs); len(confirmed) > 0 {
						t.Errorf("confirmed %v, want none", confirmed)
					}
					b.countdown.Store(0)
					if err := b.crash(); err != nil {
						t.Fatal(err)
					}
					s, err := b.open(within(t, testTimeout), Options{})
					if err != nil {
						t.Fatal(err)
					}
					for i, w := range list {
						b.mustSettle(s.settle(within(t, testTimeout), w.Ref, d))
						b.mustCount("k"+fmt.Sprint(i), map[decision]int64{commit: 1}[d])
					}
					b.mustHold(s)
				})
			}
		}
	}
}

// Concurrent decisions are all applied, in far fewer batches than calls.
func TestDecisionsShareBatches(t *testing.T) {
	b, s := openStore(t, Options{})
	const n = 40
	list, _ := b.prepareMany(s, n)
	for i := range n { // never prepared
		list = append(list, b.work(fmt.Sprintf("u%d", i), uint64(i)+1, addOne("k")))
	}
	var batches atomic.Int64
	for _, kind := range []*batcher{&s.commits, &s.rollbacks, &s.tombstones} {
		run := kind.run
		kind.run = func(refs map[string]participant.Ref) map[participant.Ref]bool {
			batches.Add(1)
			time.Sleep(5 * time.Millisecond) // paces the batches, so that calls queue up
			return run(refs)
		}
	}
	var wg sync.WaitGroup
	for i, w := range list {
		wg.Go(func() {
			d := commit
			if i >= n/2 {
				d = rollBack
			}
			if err := b.checkDone(s.settle(context.Background(), w.Ref, d)); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	for i, w := range list {
		if i < n {
			b.mustCount("k"+fmt.Sprint(i), map[bool]int64{i < n/2: 1}[true])
		}
		b.mustAbort(s, w, pb.Reason_SUPERSEDED)
	}
	b.mustHold(s)
	if batches.Load() > n {
		t.Errorf("%d batches for %d decisions", batches.Load(), len(list))
	}
}

// A batch writes tombstones only for unknown ids. A branch prepared by another endpoint fails the whole batch.
func TestTombstoneBatch(t *testing.T) {
	b, s := openStore(t, Options{})
	committed, held := b.work("a", 1, addOne("a")), b.work("b", 2, addOne("b"))
	b.mustPrepare(s, committed)
	b.mustSettle(s.Commit(within(t, testTimeout), committed.Ref))
	never, other := b.work("c", 3, addOne("c")), b.work("d", 4, addOne("d"))
	if c := s.refuseBatch(map[string]participant.Ref{"a": committed.Ref, "c": never.Ref}); c[committed.Ref] || !c[never.Ref] {
		t.Errorf("tombstones: %v", c)
	}
	b.mustPrepare(b.second(), held)
	if c := s.refuseBatch(map[string]participant.Ref{"b": held.Ref, "d": other.Ref}); len(c) != 0 {
		t.Errorf("a batch with a prepared branch confirmed %v, want none", c)
	}
	b.mustHold(s, held)
	if st, err := s.Rollback(within(t, testTimeout), committed.Ref); err != nil || st.Settled != pb.Settled_HEURISTIC_COMMIT {
		t.Errorf("Rollback of a committed branch: %v, %v", st, err)
	}
	b.mustSettle(s.Rollback(within(t, testTimeout), held.Ref))
	b.mustAbort(s, never, pb.Reason_SUPERSEDED)
	b.mustCount("b", 0)
}

// A canceled call does not affect its batch, and batches respect their maximum size.
func TestBatcher(t *testing.T) {
	started, resume := make(chan int, 10), make(chan struct{})
	b := &batcher{maxSize: 3, parallel: 1, run: func(refs map[string]participant.Ref) map[participant.Ref]bool {
		started <- len(refs)
		<-resume
		confirmed := map[participant.Ref]bool{}
		for _, ref := range refs {
			confirmed[ref] = true
		}
		return confirmed
	}}
	var wg sync.WaitGroup
	settle := func(id string) {
		wg.Go(func() {
			if !b.do(context.Background(), participant.Ref{ID: id}) {
				t.Errorf("%s is not confirmed", id)
			}
		})
	}
	settle("first")
	<-started
	gone, cancel := context.WithCancel(context.Background())
	cancel()
	if b.do(gone, participant.Ref{ID: "gone"}) {
		t.Error("confirmed without a batch")
	}
	for i := range 3 {
		settle(fmt.Sprint(i))
	}
	(&fixture{t: t}).eventually(func() error {
		b.mu.Lock()
		defer b.mu.Unlock()
		if len(b.waiting) != 4 {
			return fmt.Errorf("%d calls are waiting, want 4", len(b.waiting))
		}
		return nil
	})
	close(resume)
	wg.Wait()
	if n, last := <-started, <-started; n != 3 || last != 1 {
		t.Errorf("batches of %d and %d, want 3 and 1", n, last)
	}
}

// A query for many ids reads only their rows, although it was planned while the table was empty.
func TestQueriesForManyIDsUseTheIndex(t *testing.T) {
	_, s := openStore(t, Options{})
	ctx := within(t, testTimeout)
	err := s.withControl(ctx, func(conn *pgx.Conn) error {
		do(t, conn, "VACUUM ANALYZE concordat.entry, concordat.overlay")
		for _, query := range []string{sqlLockEntries, sqlOverlays, sqlNoOverlays, sqlDeleteEntries, sqlDeleteOverlays} {
			do(t, conn, "PREPARE many AS "+query)
			var plan string
			if err := conn.QueryRow(ctx, "EXPLAIN (FORMAT YAML) EXECUTE many ('a', '{}')").Scan(&plan); err != nil {
				return err
			}
			if !regexp.MustCompile(`Index Cond: .*\(id = `).MatchString(plan) {
				t.Errorf("%s\n%s", query, plan)
			}
			do(t, conn, "DEALLOCATE many")
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}

// Branches that another endpoint settles stop counting against the limit.
func TestSettlementElsewhereFreesCapacity(t *testing.T) {
	b, s := openStore(t, Options{})
	other := b.second()
	maxSize := s.maxPrepared()
	for i := range maxSize {
		b.mustPrepare(s, b.work(fmt.Sprintf("t%d", i), uint64(i)+1, addOne(fmt.Sprint(i))))
	}
	if n := s.prepared.count(); n != maxSize {
		t.Fatalf("%d branches count as prepared, want %d", n, maxSize)
	}
	b.mustSettle(other.Commit(within(t, testTimeout), b.work("t0", 1, addOne("0")).Ref))
	b.mustPrepare(s, b.work("more", uint64(maxSize)+1, addOne("more")))
}
