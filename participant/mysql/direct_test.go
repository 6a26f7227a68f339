package mysql

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

func expected(d sqldb.ApplicationDecision) sqldb.ApplicationDecision {
	d.ExpectPrepared = true
	return d
}

// countingConn counts commands. The driver waits for the response to each, so each is a round trip.
type countingConn struct {
	net.Conn
	trips *atomic.Int64
}

func (c countingConn) Write(b []byte) (int, error) {
	c.trips.Add(1)
	return c.Conn.Write(b)
}

// The test is not parallel, because it registers a network with the driver.
func TestDecisionTakesOneRoundTrip(t *testing.T) {
	a := newApplication(t)
	var trips, untilSettled atomic.Int64
	mysql.RegisterDialContext("counted", func(ctx context.Context, address string) (net.Conn, error) {
		c, err := dial(ctx, "tcp", address)
		return countingConn{c, &trips}, err
	})
	options := a.options
	options.DSN = strings.Replace(options.DSN, "@tcp(", "@counted(", 1)
	options.writeHook = func(write func() error) error {
		defer func() { untilSettled.Store(trips.Load()) }()
		return write()
	}
	a.m = open(t, options)
	branchtest.Admit(t, a.m, branchtest.Binding)

	for _, commit := range []bool{true, false} {
		var counts []int64
		for range 8 { // a new connection needs more
			d := expected(sqldb.ApplicationDecision{Branch: a.prepare(), Commit: commit})
			trips.Store(0)
			a.mustSettle(done, d)
			counts = append(counts, untilSettled.Load())
			if log := mariaDB.Tail(1 << 30); strings.Contains(log, d.ID) {
				t.Errorf("the server's log names %s:\n%s", d.ID, log)
			}
		}
		if slices.Min(counts) != 1 {
			t.Errorf("commit %t: round trips until the branch has ended: %v", commit, counts)
		}
	}
	a.mustList()
}

// Each decision meets each state of a branch, all in one message. A wrong expectation changes no result.
func TestDirectDecisionsAmongOthers(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	var decisions []sqldb.ApplicationDecision
	var want []pb.Settled
	for _, c := range []struct {
		before string // what another session does first
		commit bool
		want   pb.Settled
	}{
		{"", true, done},
		{"", false, done},
		{"COMMIT", true, done},
		{"COMMIT", false, pb.Settled_HEURISTIC_COMMIT},
		{"ROLLBACK", true, pb.Settled_HEURISTIC_HAZARD},
		{"ROLLBACK", false, done},
	} {
		for _, expectPrepared := range []bool{true, false} {
			b := a.prepare()
			if c.before != "" {
				mustExec(t, a.db, fmt.Sprint("XA ", c.before, " ", xidOf(b)))
			}
			decisions = append(decisions, sqldb.ApplicationDecision{Branch: b, Commit: c.commit, ExpectPrepared: expectPrepared})
			want = append(want, c.want)
		}
	}

	got, err := a.m.SettleApplications(t.Context(), decisions)
	must(t, err)
	for i, d := range decisions {
		if got[i].Settled != want[i] {
			t.Errorf("%+v: %v, want %v", d, got[i], want[i])
		}
	}
	a.mustList()
}

// F2 and F5: the expectation does not replace the participant's row where the cluster has named no instance, or presumes.
func TestDirectDecisionsNeedATargetAndCertainty(t *testing.T) {
	t.Parallel()
	a := newApplication(t)
	b := a.prepare()

	mustExec(t, a.m.control, "UPDATE concordat_participant SET unchecked_below = epoch + 1")
	if got := a.mustSettle(pb.Settled_SETTLED_UNSPECIFIED, expected(presumedAbortOf(b))); got[0] != sqldb.Kept {
		t.Errorf("a presumed abort: %v", got[0])
	}

	withoutTarget := open(t, a.options)
	mustExec(t, a.m.control, "UPDATE concordat_participant SET instance = 'the original'")
	_, err := withoutTarget.SettleApplications(t.Context(), []sqldb.ApplicationDecision{expected(commitOf(b))})
	branchtest.MustBeTransient(t, err, "has not admitted")
	mustCount(t, a.db, b.ID, 0)

	a.mustSettle(done, expected(commitOf(b)))
}
