package concordat

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/cluster"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

const terminated = postgresError("57P01 terminating connection")

func TestLostSessionIsAConflictEvenIfItIsCaught(t *testing.T) {
	for err, want := range map[error]string{
		terminated:                       "connection-lost",
		driver.ErrBadConn:                "connection-lost",
		io.ErrUnexpectedEOF:              "connection-lost",
		errors.New("invalid connection"): "connection-lost",

		&net.OpError{Op: "read", Err: os.ErrDeadlineExceeded}: "",
		errors.New("cannot encode the argument"):              "",
		postgresError("08P01 too few parameters"):             "",
	} {
		w := newWorld(t)
		w.database.fail("UPDATE", err)
		_, got := w.Transaction(background, func(ctx context.Context) error { _ = w.write(ctx); return nil })
		equal(t, fmt.Sprint("the name after ", err), wire.NameOf(got), want)
		equal(t, "is a conflict", errors.Is(got, ErrConflict), want != "")
		equal(t, "releases the run", w.matching("^release") != "", want != "")
	}
}

func TestCancelledStatementIsNoLostSession(t *testing.T) {
	w := newWorld(t)
	_, err := w.Transaction(background, func(ctx context.Context) error {
		w.database.fail("ROLLBACK TO", driver.ErrBadConn)
		w.database.fail("SELECT 1", driver.ErrBadConn)
		limited, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
		defer cancel()
		_ = w.write(ctx)
		_, _ = w.db.ExecContext(limited, "SLEEP")
		return nil
	}, withRetries)
	is(t, err, ErrRollbackOnly)
}

func TestVictimLearnsItsCauseFromTheRelease(t *testing.T) {
	for _, c := range []struct{ statement, failure, name, reported string }{
		{"UPDATE", "DEADLOCK", "deadlock", "DEADLOCK"},
		{"UPDATE", "LOCK_TIMEOUT", "lock-timeout", "LOCK_TIMEOUT"},
		{"UPDATE", "", "connection-lost", "UNAVAILABLE"},
		{markStatement, "DEADLOCK", "deadlock", "DEADLOCK"},
	} {
		w := newWorld(t)
		w.nodes[0].set("release", fmt.Sprintf(`{"outcome": "ABORT", "failure": %q, "participant": "bank"}`, c.failure))
		w.database.fail(c.statement, terminated)
		_, err := w.Transaction(background, w.write)
		is(t, err, ErrConflict)
		equal(t, "name", wire.NameOf(err), c.name)
		equal(t, "points to tx explain", strings.Contains(err.Error(), "concordat tx explain app-"), c.name == "deadlock")
		equal(t, "report", w.matching(`"failure":"\w+"`), `"failure":"`+c.reported+`"`)
	}
}

func TestSessionThatIsLostInThePrepareIsNotRetried(t *testing.T) {
	w := newWorld(t)
	w.database.fail(markStatement, terminated)
	_, err := w.Transaction(background, w.write, withRetries)
	is(t, err, ErrRollbackOnly)
	equal(t, "name", wire.NameOf(err), "connection-lost")
}

func TestSlowStatementFailsOnlyARunWithShortWaits(t *testing.T) {
	w := newWorld(t)
	w.database.fail("UPDATE", postgresError("40P01"))
	_, err := w.Transaction(background, func(ctx context.Context) error {
		if err := w.write(ctx); err != nil {
			return err
		}
		_, _ = w.db.ExecContext(ctx, "SLOW")
		return nil
	}, withRetries)
	must(t, err)
	equal(t, "policies", w.matching(`waits => '\w+'`), "waits => 'limited' | waits => 'short' | waits => 'limited'")
}

func TestRunThatExpiresInItsPrepareDoesNotCommit(t *testing.T) {
	w := newWorld(t)
	const timeout = 500 * time.Millisecond
	w.database.markTakes = timeout
	_, err := w.Transaction(background, w.write, WithTimeout(timeout))
	is(t, err, context.DeadlineExceeded)
	equal(t, "submits", w.matching("^submit"), "")
}

func TestBeginIsRepeatedDuringMaintenance(t *testing.T) {
	const drained = postgresError("YC009 the database is being drained")

	w := newWorld(t)
	runs := 0
	w.database.fail("BEGIN", drained)
	_, err := w.Transaction(background, func(ctx context.Context) error { runs++; return w.write(ctx) })
	must(t, err)
	equal(t, "runs", runs, 1)
	equal(t, "attempts", w.matching("BEGIN|ROLLBACK"), "BEGIN | ROLLBACK | BEGIN")

	w = newWorld(t)
	w.database.refusal = drained
	_, err = w.Transaction(background, w.write, WithTimeout(time.Second))
	is(t, err, ErrConflict)
	equal(t, "name", wire.NameOf(err), "database-interrupted")
	equal(t, "report", w.matching("DATABASE_INTERRUPTED"), "DATABASE_INTERRUPTED")
}

func TestCheckNamesTheRunThatFollows(t *testing.T) {
	w := newWorld(t)
	runs := make(chan string, 2)
	w.nodes[0].on(func(call string, _ *http.Request, body cluster.Submission) {
		if call == "check" || call == "submit" {
			runs <- body.Run
		}
	})
	_, err := w.Transaction(background, w.write, WithID("app-1"))
	must(t, err)
	equal(t, "the run of the Check", <-runs, <-runs)
}
