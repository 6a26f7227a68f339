package postgres

import (
	"context"
	"fmt"
	"regexp"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

// prepareMany prepares n branches. Each increments the key that equals its id.
func prepareMany(t *testing.T, s *store, prefix string, n int) (list []participant.Work, refs map[string]resource.Ref) {
	t.Helper()
	refs = map[string]resource.Ref{}
	for i := range n {
		id := fmt.Sprint(prefix, i)
		w := work(id, uint64(i)+1, addOne(id))
		mustPrepare(t, s, w)
		list = append(list, w)
		refs[id] = w.Ref
	}
	return list, refs
}

// deciding returns the method and the batches of s for d.
func deciding(s *store, d sqlbranch.Decision) (branchtest.Settle, *batcher) {
	if d == sqlbranch.Commit {
		return s.Commit, &s.commits
	}
	return s.Rollback, &s.rollbacks
}

// A batch confirms ordinary branches and leaves the others to settle: branches that were settled manually,
// taken over by a newer attempt and, for a rollback, locked by another endpoint or prepared after a tombstone.
func TestBatchSkipsUnusualBranches(t *testing.T) {
	const rolledBack, committed, other = pb.Settled_HEURISTIC_ROLLBACK, pb.Settled_HEURISTIC_COMMIT, pb.Settled_SETTLED_UNSPECIFIED
	for _, c := range []struct {
		d         sqlbranch.Decision
		confirmed []bool
		settled   []pb.Settled
		counts    []int64
	}{
		{sqlbranch.Commit, []bool{false, false, true, true, false, true, true}, []pb.Settled{rolledBack, done, done, done, other, done, done}, []int64{0, 1, 1, 1, 0, 1, 1}},
		{sqlbranch.Rollback, []bool{true, false, true, false, false, true, false}, []pb.Settled{done, committed, done, done, other, done, done}, []int64{0, 1, 0, 0, 0, 0, 0}},
	} {
		t.Run(string(c.d), func(t *testing.T) {
			b, s := openStore(t, Options{})
			list, refs := prepareMany(t, s, "t", 6)
			b.do("ROLLBACK PREPARED '"+s.owner().GID(list[0].Ref)+"'", "COMMIT PREPARED '"+s.owner().GID(list[1].Ref)+"'",
				fmt.Sprintf("SELECT pg_advisory_lock(%d)", s.owner().LockKey(list[3].ID)))
			newer := work(list[4].ID, 100, addOne("t4"))
			mustPrepare(t, b.second(), newer)
			refused, again := work("t6", 50, addOne("t6")), work("t6", 51, addOne("t6"))
			mustSettle(t, s.Rollback, refused, done)
			mustPrepare(t, s, again)
			list = append(list, again)
			refs["t6"] = again.Ref

			settle, batches := deciding(s, c.d)
			confirmed := batches.run(refs)
			b.do("SELECT pg_advisory_unlock_all()")
			for i, w := range list {
				if confirmed[w.Ref] != c.confirmed[i] {
					t.Errorf("%s is confirmed: %v, want %v", w.ID, confirmed[w.Ref], c.confirmed[i])
				}
				mustSettle(t, settle, w, c.settled[i])
				b.mustCount(w.ID, c.counts[i])
				if i != 4 {
					mustAbort(t, s, w, pb.Reason_SUPERSEDED)
				}
			}
			mustSettle(t, s.Commit, newer, done)
			b.mustCount("t4", 1)
			locks := number(t, b.direct(), "SELECT count(*) FROM pg_locks JOIN pg_database d ON d.oid = database WHERE locktype = 'advisory' AND datname = $1", b.name)
			if overlays := number(t, b.direct(), "SELECT count(*) FROM concordat.overlay"); locks != 0 || overlays != 0 {
				t.Errorf("%d locks and %d overlays are left", locks, overlays)
			}
		})
	}
}

// After a crash before or after any write of a batch, nothing is confirmed and repeating the decisions succeeds.
func TestCrashDuringBatch(t *testing.T) {
	b, _ := openStore(t, Options{})
	for d, count := range map[sqlbranch.Decision]int64{sqlbranch.Commit: 1, sqlbranch.Rollback: 0} {
		for _, b.after = range []bool{false, true} {
			for write := range int64(2) {
				name := fmt.Sprintf("%s-%v-write-%d.", d, b.after, write+1)
				list, refs := prepareMany(t, b.store, name, 4)
				b.countdown.Store(write + 1)
				if _, batches := deciding(b.store, d); len(batches.run(refs)) > 0 {
					t.Errorf("%s confirmed a branch", name)
				}
				b.countdown.Store(0)
				b.crash()
				s, err := b.open(within(t), Options{})
				must(t, err)
				settle, _ := deciding(s, d)
				for _, w := range list {
					mustSettle(t, settle, w, done)
					b.mustCount(w.ID, count)
				}
				mustHold(t, s)
			}
		}
	}
}

// Concurrent decisions are all applied, in far fewer batches than calls.
func TestDecisionsShareBatches(t *testing.T) {
	b, s := openStore(t, Options{})
	const n = 40
	list, _ := prepareMany(t, s, "t", n)
	for i := range n { // never prepared
		list = append(list, work(fmt.Sprintf("u%d", i), uint64(i)+1, addOne("k")))
	}
	var batches atomic.Int64
	for _, kind := range []*batcher{&s.commits, &s.rollbacks, &s.tombstones} {
		run := kind.run
		kind.run = func(refs map[string]resource.Ref) map[resource.Ref]bool {
			batches.Add(1)
			time.Sleep(5 * time.Millisecond) // paces the batches, so that calls queue up
			return run(refs)
		}
	}
	var wg sync.WaitGroup
	for i, w := range list {
		settle := s.Commit
		if i >= n/2 {
			settle = s.Rollback
		}
		wg.Go(func() { mustSettle(t, settle, w, done) })
	}
	wg.Wait()
	for i, w := range list {
		b.mustCount(w.ID, map[bool]int64{true: 1}[i < n/2])
		mustAbort(t, s, w, pb.Reason_SUPERSEDED)
	}
	mustHold(t, s)
	if batches.Load() > n {
		t.Errorf("%d batches for %d decisions", batches.Load(), len(list))
	}
}

// A batch writes tombstones only for unknown ids. A branch prepared by another endpoint fails the whole batch.
func TestTombstoneBatch(t *testing.T) {
	b, s := openStore(t, Options{})
	committed, held := work("a", 1, addOne("a")), work("b", 2, addOne("b"))
	mustRun(t, s, committed)
	never, other := work("c", 3, addOne("c")), work("d", 4, addOne("d"))
	if c := s.refuseBatch(map[string]resource.Ref{"a": committed.Ref, "c": never.Ref}); c[committed.Ref] || !c[never.Ref] {
		t.Errorf("tombstones: %v", c)
	}
	mustPrepare(t, b.second(), held)
	if c := s.refuseBatch(map[string]resource.Ref{"b": held.Ref, "d": other.Ref}); len(c) != 0 {
		t.Errorf("a batch with a prepared branch confirmed %v, want none", c)
	}
	mustHold(t, s, held)
	mustSettle(t, s.Rollback, committed, pb.Settled_HEURISTIC_COMMIT)
	mustSettle(t, s.Rollback, held, done)
	mustAbort(t, s, never, pb.Reason_SUPERSEDED)
	b.mustCount("b", 0)
}

// A canceled call does not affect its batch, and batches respect their maximum size.
func TestBatcher(t *testing.T) { synctest.Test(t, testBatcher) }

func testBatcher(t *testing.T) {
	started := make(chan int, 10)
	resume := make(chan struct{})
	b := &batcher{maxSize: 3, parallel: 1, run: func(refs map[string]resource.Ref) map[resource.Ref]bool {
		started <- len(refs)
		<-resume
		confirmed := map[resource.Ref]bool{}
		for _, ref := range refs {
			confirmed[ref] = true
		}
		return confirmed
	}}
	var wg sync.WaitGroup
	settle := func(id string) {
		wg.Go(func() {
			if !b.do(context.Background(), resource.Ref{ID: id}) {
				t.Errorf("%s is not confirmed", id)
			}
		})
	}
	settle("first")
	<-started
	gone, cancel := context.WithCancel(context.Background())
	cancel()
	if b.do(gone, resource.Ref{ID: "gone"}) {
		t.Error("confirmed without a batch")
	}
	for i := range 3 {
		settle(fmt.Sprint(i))
	}
	synctest.Wait()
	close(resume)
	wg.Wait()
	if n, last := <-started, <-started; n != 3 || last != 1 {
		t.Errorf("batches of %d and %d, want 3 and 1", n, last)
	}
}

// A query for many ids reads only their rows, although it was planned while the table was empty.
func TestQueriesForManyIDsUseTheIndex(t *testing.T) {
	_, s := openStore(t, Options{})
	ctx := within(t)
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
	must(t, err)
}

// Branches that another endpoint settles stop counting against the limit.
func TestSettlementElsewhereFreesCapacity(t *testing.T) {
	b, s := openStore(t, Options{})
	list, _ := prepareMany(t, s, "t", s.maxPrepared())
	if n := s.prepared.Count(); n != len(list) {
		t.Fatalf("%d branches count as prepared, want %d", n, len(list))
	}
	mustSettle(t, b.second().Commit, list[0], done)
	mustPrepare(t, s, next(addOne("more")))
}
