package postgres

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// A Work bypasses the checks of a payload. The branch aborts if the Work ends its transaction, holds a cursor, or
// ignores a failed statement, after which PREPARE TRANSACTION would silently roll back.
func TestWorkCannotBreakItsTransaction(t *testing.T) {
	b, s := openStore(t, Options{Work: func(ctx context.Context, tx pgx.Tx, w participant.Work) ([]byte, error) {
		if string(w.Payload) == "tx.Commit" {
			return nil, tx.Commit(ctx)
		}
		_, _ = execute(ctx, tx, w)
		return nil, nil
	}})
	for payload, text := range map[string]string{
		"INSERT INTO counts VALUES ('k', NULL)": "ignored the error",
		"COMMIT":                                "ended the transaction",
		"ROLLBACK":                              "ended the transaction",
		"ROLLBACK; BEGIN; INSERT INTO counts VALUES ('k', 1)": "ended the transaction",
		"tx.Commit": "do not call Commit",
	} {
		mustAbort(t, s, branchtest.NextRaw(payload), pb.Reason_FAILED, text)
	}
	mustAbort(t, s, branchtest.NextRaw("DECLARE c CURSOR WITH HOLD FOR SELECT 1"), pb.Reason_UNSUPPORTED, "0A000")
	mustHold(t, s)
	b.mustCount("k", 0)
}

// A branch that writes to the journal aborts, even if the write is indirect or undone.
func TestWorkCannotWriteTheJournal(t *testing.T) {
	const add = "INSERT INTO counts VALUES ('k', 1) ON CONFLICT (key) DO UPDATE SET n = counts.n + 1"
	b, s := openStore(t, Options{MaxBranches: 1, Work: execute})
	do(t, connect(t, server.AdminDSN(b.name)), "GRANT TRUNCATE ON concordat.entry TO "+b.name)
	b.do(`CREATE FUNCTION meddle() RETURNS void LANGUAGE sql AS $$ DELETE FROM concordat.entry WHERE id = 'old' $$`)
	mustRun(t, s, branchtest.Raw("old", 1, add))
	for i, touch := range []string{
		"UPDATE concordat.entry SET body = ''",
		"DELETE FROM concordat.entry WHERE id = 'old'",
		"TRUNCATE concordat.entry",
		"UPDATE concordat.participant SET floor = ''",
		"UPDATE concordat.owner SET instance = ''",
		"INSERT INTO concordat.overlay VALUES ('suite', 'other', '')",
		"SELECT meddle()",
		"SAVEPOINT s; DELETE FROM concordat.entry WHERE id = 'old'; ROLLBACK TO s",
		"DO $$ BEGIN DELETE FROM concordat.entry WHERE id = 'old'; RAISE 'x'; EXCEPTION WHEN OTHERS THEN END $$",
	} {
		// These branches leave unflushed write counts in the session. For the second, the Store updates an existing entry.
		mustRun(t, s, branchtest.NextRaw(add))
		again := fmt.Sprint("again", i)
		mustSettle(t, s.Rollback, branchtest.Raw(again, 1, add), done)
		mustRun(t, s, branchtest.Raw(again, 2, add))
		mustAbort(t, s, branchtest.NextRaw(touch+"; "+add), pb.Reason_UNSUPPORTED, "journal")
		mustHold(t, s)
		b.mustCount("k", int64(2*i+3))
	}
	mustRun(t, s, branchtest.NextRaw(add))
}

// Prepared transactions that are not ours are neither listed nor touched.
func TestForeignTransactionsAreNotTouched(t *testing.T) {
	b, s := openStore(t, Options{})
	ctx := within(t)
	w := work("t", 1, addOne("k"))
	others := []string{
		"by hand", "concordat", "concordat:", sqlbranch.Owner{Cluster: "c2", Participant: "suite"}.GID(w.Ref),
		sqlbranch.Owner{Cluster: "c1", Participant: "suite2"}.GID(w.Ref), s.owner().GID(w.Ref) + ":x", strings.ToUpper(s.owner().GID(w.Ref)),
	}
	b.do("CREATE TABLE strange (n int)")
	for i, gid := range others {
		b.do("BEGIN", fmt.Sprintf("INSERT INTO strange VALUES (%d)", i), "PREPARE TRANSACTION '"+gid+"'")
	}
	mustHold(t, s)
	mustPrepare(t, s, w)
	mustHold(t, s, w)
	mustSettle(t, s.Commit, w, done)
	never := work("u", 2, addOne("k"))
	mustSettle(t, s.Rollback, never, done)
	if _, err := s.Finished(ctx, 100); err != nil {
		t.Fatal(err)
	}
	for _, gid := range others {
		b.do("COMMIT PREPARED '" + gid + "'") // it is still there
	}
	b.mustCount("k", 1)
}

// GIDs are server-wide, so the same participant in two databases collides. The vote explains that.
func TestACopyOnTheSameServer(t *testing.T) {
	_, s := openStore(t, Options{})
	_, copied := openStore(t, Options{})
	w := work("t", 1, addOne("k"))
	mustPrepare(t, s, w)
	mustAbort(t, copied, w, pb.Reason_FAILED, "another database of this server")
	mustHold(t, copied)
	mustSettle(t, copied.Commit, w, pb.Settled_HEURISTIC_HAZARD) // the copy does not see the original's branch
	mustHold(t, s, w)
}

// A comment that PostgreSQL ends elsewhere than MariaDB must not hide a COMMIT from the payload check.
func TestCommentCannotHideCommit(t *testing.T) {
	b, s := openStore(t, Options{})
	for _, text := range []string{"--\rCOMMIT /*\nSELECT */", "/* /*/ SELECT */ */ COMMIT"} {
		mustAbort(t, s, next(addOne("k"), sql(text)), pb.Reason_UNSUPPORTED)
	}
	b.mustCount("k", 0)
}

// A process that prepared or listed a branch detects its manual rollback and records that for the others.
func TestRolledBackByHand(t *testing.T) {
	b, preparer := openStore(t, Options{})
	lister, unaware := b.second(), b.second()
	for name, c := range map[string]struct {
		first *store // gets the Commit before unaware
		want  pb.Settled
	}{
		"prepared": {preparer, pb.Settled_HEURISTIC_ROLLBACK},
		"listed":   {lister, pb.Settled_HEURISTIC_ROLLBACK},
		"unaware":  {unaware, pb.Settled_HEURISTIC_HAZARD},
	} {
		for i, st := range []statement{addOneNoResult("k"), addOne("k")} {
			for _, takenOver := range []bool{false, true} {
				w := work(fmt.Sprintf("%s-%d-%v", name, i, takenOver), 1, st)
				mustPrepare(t, preparer, w)
				gid := preparer.owner().GID(w.Ref)
				if takenOver {
					w = work(w.ID, 2, st)
					mustPrepare(t, preparer, w)
				}
				mustHold(t, lister, w)
				b.do("ROLLBACK PREPARED '" + gid + "'")
				mustSettle(t, c.first.Commit, w, c.want)
				mustSettle(t, unaware.Commit, w, c.want)
			}
		}
	}
	b.mustCount("k", 0)
}

// A missing branch is a hazard unless its xid is known to be aborted.
func TestUnknownXIDStatusIsHazard(t *testing.T) {
	_, s := openStore(t, Options{})
	w := work("t", 1, addOne("k"))
	for _, xid := range []uint64{1 << 62, 3} { // in the future; too old or not aborted
		s.prepared.Add(sqlbranch.Prepared{Ref: w.Ref, XID: xid})
		mustSettle(t, s.Commit, w, pb.Settled_HEURISTIC_HAZARD)
	}
}

func TestWiden(t *testing.T) {
	for _, c := range []struct {
		low        uint32
		near, want uint64
	}{
		{1000, 1005, 1000},
		{1005, 1000, 1005},
		{0xffff_fff0, 5<<32 + 10, 4<<32 + 0xffff_fff0},
		{10, 4<<32 + 0xffff_fff0, 5<<32 + 10},
	} {
		if got := widen(c.low, c.near); got != c.want {
			t.Errorf("%#x near %#x is %#x, want %#x", c.low, c.near, got, c.want)
		}
	}
}

func TestTermMayExceedBigint(t *testing.T) {
	t.Parallel()
	_, s := openStore(t, Options{})
	for _, term := range []uint64{10_000, 1e19, 1<<64 - 1} {
		must(t, s.Bind(within(t), resource.Binding{ClusterID: "c1", Generation: 1, Term: term}))
		if id, err := s.Identity(within(t)); err != nil || id.Binding.Term != term {
			t.Errorf("term %d, %v; want %d", id.Binding.Term, err, term)
		}
	}
}

// Without statistics, the seal would not notice a write to the journal.
func TestBranchNeedsTrackCounts(t *testing.T) {
	p := exclusiveServer(t, nil)
	admin := connect(t, p.AdminDSN("postgres"))
	openWith := func(value string) *store {
		do(t, admin, "ALTER SYSTEM SET track_counts = "+value, "SELECT pg_reload_conf()")
		eventually.True(t, "the server has reloaded its settings", func() bool {
			return number(t, admin, "SELECT (current_setting('track_counts') = '"+value+"')::int") == 1
		})
		_, s := openStoreOn(t, p, Options{})
		return s
	}

	branchtest.MustAbort(t, openWith("off"), work("uncounted", 1, addOne("k")), pb.Reason_UNSUPPORTED, "ALTER SYSTEM SET track_counts = on")
	mustRun(t, openWith("on"), work("counted", 1, addOne("k")))
}
