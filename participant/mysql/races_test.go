package mysql

import (
	"context"
	"database/sql"
	"errors"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

// These tests let another session act between two steps of the agent.

// The application commits after the agent's first look at the markers. That commit may not be flushed yet: see flushLog.
func TestCommitThatOvertakesTheAgentIsFlushed(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	b := a.prepare()
	a.m.options.writeHook = func(write func() error) error {
		mustExec(t, a.db, "XA COMMIT "+xidOf(b))
		return write()
	}

	flushes := "SELECT flushes FROM " + a.m.server.Table("concordat_participant")
	before := text(t, mariaDB.Admin(), flushes)
	a.mustSettle(done, commitOf(b))
	if text(t, mariaDB.Admin(), flushes) == before {
		t.Error("the commit was acknowledged without a flush")
	}
}

// Otherwise a takeover could erase the intent to roll back, or the other way round.
func TestOverlayIsReplacedOnlyIfUnchanged(t *testing.T) {
	t.Parallel()
	m := newApplication(t).m
	replace := func(old *sqlbranch.Overlay, next sqlbranch.Overlay) error {
		return m.write(t.Context(), func(tx *sql.Tx) error { return m.replaceOverlay(t.Context(), tx, old, next) })
	}
	outdated := sqlbranch.NewOverlay(next().Ref, nil)
	must(t, replace(nil, outdated.StartRollback()))

	for _, old := range []*sqlbranch.Overlay{nil, &outdated} {
		if err := replace(old, outdated); !errors.Is(err, errChanged) {
			t.Errorf("in place of %+v: %v", old, err)
		}
	}
}

func TestVoteIsNotRepeatedAfterARollback(t *testing.T) {
	t.Parallel()
	m := newApplication(t).m
	w := next(plain("INSERT INTO counts VALUES ('k', 1)"))
	mustPrepare(t, m, w)
	mustSettle(t, m.Rollback, w, done)
	if vote, err := m.repeatVote(t.Context(), w.Ref); !errors.Is(err, errAgain) {
		t.Errorf("got %+v, %v", vote, err)
	}
}

// The overlay already says that the branch is refused, so its work must not commit.
func TestStartedRollbackIsCompletedWithoutTheEntry(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	w := next(plain("INSERT INTO counts VALUES ('k', 1)"))
	mustPrepare(t, a.m, w)
	intent := sqlbranch.NewOverlay(w.Ref, nil).StartRollback()
	must(t, a.m.write(t.Context(), func(tx *sql.Tx) error { return a.m.replaceOverlay(t.Context(), tx, nil, intent) }))

	must(t, a.m.settleWithoutEntry(t.Context(), w.Ref, sqlbranch.Commit, time.Now()))
	mustCount(t, a.db, "k", 0)
	mustHold(t, a.m)
}

// F2. Use cannot close a connection that is being opened at that moment.
func TestOpenConnectionStopsWithItsEpoch(t *testing.T) {
	t.Parallel()
	m := newApplication(t).m
	c, err := m.control.Conn(t.Context())
	must(t, err)
	defer c.Close()

	m.target.Set("the next instance")
	if err := execOn(t.Context(), c, "DO 0"); err == nil {
		t.Error("a statement has run on the former instance")
	}
}

func TestLargeResultIsNotPrepared(t *testing.T) {
	t.Parallel()
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: func(context.Context, *sql.Conn, participant.Work) ([]byte, error) {
		return make([]byte, fsm.MaxResultBytes+1), nil
	}})
	mustAbort(t, m, branchtest.NextRaw(""), pb.Reason_INVALID, "result")
}
