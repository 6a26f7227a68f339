package postgres

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// The Work ignores a failed statement. PREPARE TRANSACTION would silently roll back.
func TestAFailedStatementIsNeverPrepared(t *testing.T) {
	ignores := func(ctx context.Context, tx pgx.Tx, _ participant.Work) ([]byte, error) {
		_, _ = tx.Exec(ctx, "INSERT INTO counts VALUES ('k', NULL)")
		return nil, nil
	}
	b, s := openStore(t, Options{Work: ignores})
	v := b.mustAbort(s, b.work("t", 1, addOne("k")), pb.Reason_FAILED)
	if !strings.Contains(v.Message, "ignored the error") {
		t.Error(v.Message)
	}
	b.mustHold(s)
}

// If the Work ends its transaction, the branch aborts instead of preparing a different transaction.
func TestWorkCannotEndItsTransaction(t *testing.T) {
	for name, end := range map[string]string{"COMMIT": "COMMIT", "ROLLBACK": "ROLLBACK", "a new one": "ROLLBACK; BEGIN; INSERT INTO counts VALUES ('other', 1)"} {
		t.Run(name, func(t *testing.T) {
			b, s := openStore(t, Options{Work: func(ctx context.Context, tx pgx.Tx, _ participant.Work) ([]byte, error) {
				_, err := tx.Conn().PgConn().Exec(ctx, end).ReadAll()
				return nil, err
			}})
			v := b.mustAbort(s, b.work("t", 1, addOne("k")), pb.Reason_FAILED)
			if !strings.Contains(v.Message, "ended the transaction") {
				t.Error(v.Message)
			}
			b.mustHold(s)
			b.mustCount("other", 0)
		})
	}
	b, s := openStore(t, Options{Work: func(ctx context.Context, tx pgx.Tx, _ participant.Work) ([]byte, error) { return nil, tx.Commit(ctx) }})
	b.mustAbort(s, b.work("t", 1, addOne("k")), pb.Reason_FAILED)
}

// A branch that writes to the journal aborts, even if the write is indirect or undone.
func TestWorkCannotWriteTheJournal(t *testing.T) {
	for name, touch := range map[string]string{
		"its own entry":       "UPDATE concordat.entry SET body = ''",
		"an entry deleted":    "DELETE FROM concordat.entry WHERE id = 'old'",
		"truncate":            "TRUNCATE concordat.entry",
		"the participant":     "UPDATE concordat.participant SET floor = ''",
		"an overlay":          "INSERT INTO concordat.overlay VALUES ('suite', 'other', '')",
		"in a function":       "SELECT meddle()",
		"undone by savepoint": "SAVEPOINT s; DELETE FROM concordat.entry WHERE id = 'old'; ROLLBACK TO s",
		"undone by exception": "DO $$ BEGIN DELETE FROM concordat.entry WHERE id = 'old'; RAISE 'x'; EXCEPTION WHEN OTHERS THEN END $$",
	} {
		t.Run(name, func(t *testing.T) {
			touches := true
			b, s := openStore(t, Options{MaxBranches: 1, Work: func(ctx context.Context, tx pgx.Tx, _ participant.Work) ([]byte, error) {
				if touches {
					if _, err := tx.Conn().PgConn().Exec(ctx, touch).ReadAll(); err != nil {
						return nil, err
					}
				}
				_, err := tx.Exec(ctx, "INSERT INTO counts VALUES ('k', 1) ON CONFLICT (key) DO UPDATE SET n = counts.n + 1")
				return nil, err
			}})
			do(t, connect(t, b.dsn), `CREATE FUNCTION meddle() RETURNS void LANGUAGE sql AS $$ DELETE FROM concordat.entry WHERE id = 'old' $$`)
			touches = false // these branches leave unflushed write counts in the session
			for n := range uint64(3) {
				w := b.work([]string{"old", "older", "oldest"}[n], n+1)
				b.mustPrepare(s, w)
				b.mustSettle(s.Commit(within(t, testTimeout), w.Ref))
			}
			again := b.work("again", 4) // the Store itself updates this existing entry
			b.mustSettle(s.Rollback(within(t, testTimeout), again.Ref))
			again = b.work("again", 5)
			b.mustPrepare(s, again)
			b.mustSettle(s.Commit(within(t, testTimeout), again.Ref))
			touches = true
			v := b.mustAbort(s, b.work("t", 6), pb.Reason_UNSUPPORTED)
			if !strings.Contains(v.Message, "journal") {
				t.Error(v.Message)
			}
			b.mustHold(s)
			b.mustCount("k", 4)
			touches = false
			b.mustPrepare(s, b.work("u", 7))
		})
	}
}

// Prepared transactions that are not ours are neither listed nor touched.
func TestForeignTransactionsAreNotTouched(t *testing.T) {
	b, s := openStore(t, Options{})
	ctx := within(t, time.Minute)
	w := b.work("t", 1, addOne("k"))
	others := []string{
		"by hand", "concordat", "concordat:", sqlbranch.Owner{Cluster: "c2", Participant: "suite"}.GID(w.Ref),
		sqlbranch.Owner{Cluster: "c1", Participant: "suite2"}.GID(w.Ref), s.owner().GID(w.Ref) + ":x", strings.ToUpper(s.owner().GID(w.Ref)),
	}
	direct := connect(t, b.dsn)
	do(t, direct, "CREATE TABLE strange (n int)")
	for i, gid := range others {
		do(t, direct, "BEGIN", fmt.Sprintf("INSERT INTO strange VALUES (%d)", i), "PREPARE TRANSACTION '"+gid+"'")
	}
	b.mustHold(s)
	b.mustPrepare(s, w)
	b.mustHold(s, w)
	b.mustSettle(s.Commit(ctx, w.Ref))
	never := b.work("u", 2, addOne("k"))
	b.mustSettle(s.Rollback(ctx, never.Ref))
	if _, err := s.Finished(ctx, 100); err != nil {
		t.Fatal(err)
	}
	for _, gid := range others {
		do(t, direct, "COMMIT PREPARED '"+gid+"'") // it is still there
	}
	b.mustCount("k", 1)
}

// GIDs are server-wide, so the same participant in two databases collides. The vote explains that.
func TestACopyOnTheSameServer(t *testing.T) {
	b, s := openStore(t, Options{})
	c, copied := openStore(t, Options{})
	w := b.work("t", 1, addOne("k"))
	b.mustPrepare(s, w)
	if v := c.mustAbort(copied, w, pb.Reason_FAILED); !strings.Contains(v.Message, "another database of this server") {
		t.Error(v.Message)
	}
	c.mustHold(copied)
	// The copy does not see the original's branch.
	if st, err := copied.Commit(within(t, testTimeout), w.Ref); err != nil || st.Settled != pb.Settled_HEURISTIC_HAZARD {
		t.Errorf("%v (%s), %v", st.Settled, st.Message, err)
	}
	b.mustHold(s, w)
}

// A comment that PostgreSQL ends elsewhere than MariaDB must not hide a COMMIT from the payload check.
func TestCommentCannotHideCommit(t *testing.T) {
	b, s := openStore(t, Options{})
	for i, text := range []string{"--\rCOMMIT /*\nSELECT */", "/* /*/ SELECT */ */ COMMIT"} {
		if v := b.vote(s, b.work(fmt.Sprint("t", i), 1, addOne("k"), sql(text))); v.Code != pb.Reason_UNSUPPORTED {
			t.Errorf("%q: voted %v (%s), want UNSUPPORTED", text, v.Code, v.Message)
		}
	}
	b.mustCount("k", 0)
}
