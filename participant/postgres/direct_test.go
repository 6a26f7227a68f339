package postgres

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

func expected(d sqldb.ApplicationDecision) sqldb.ApplicationDecision {
	d.ExpectPrepared = true
	return d
}

// openCounting opens an admitted Store that counts its round trips.
func openCounting(t *testing.T, dsn string) (*store, *atomic.Int64) {
	trips := new(atomic.Int64)
	s := mustOpen(t, Options{DSN: dsn, dial: func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := (&net.Dialer{}).DialContext(ctx, network, address)
		return &countingConn{Conn: conn, trips: trips}, err
	}})
	branchtest.Admit(t, s, branchtest.Binding)
	return s, trips
}

// fewestTrips returns the round trips of a decision. It takes the best of several, because a new session needs more.
func fewestTrips(t *testing.T, s *store, trips *atomic.Int64, next func(i int) sqldb.ApplicationDecision) int64 {
	var counts []int64
	for i := range 8 {
		d := next(i)
		trips.Store(0)
		mustDecide(t, s, d, done)
		counts = append(counts, trips.Load())
	}
	return slices.Min(counts)
}

// The roles take turns, so a session never has the right one already.
func TestDecisionTakesOneRoundTrip(t *testing.T) {
	t.Parallel()
	for _, agent := range []string{"ordinary", "superuser"} {
		t.Run(agent, func(t *testing.T) {
			b := newFixture(t, server)
			first, _ := b.newApp(true)
			second, _ := b.newApp(true)
			apps := []app{first, second, {t, connect(t, b.dsn)}}
			if agent == "superuser" {
				do(t, connect(t, server.AdminDSN(b.name)), "ALTER ROLE "+b.name+" SUPERUSER")
			}
			s, trips := openCounting(t, b.dsn)

			for _, commit := range []bool{true, false} {
				if n := fewestTrips(t, s, trips, func(i int) sqldb.ApplicationDecision {
					return expected(sqldb.ApplicationDecision{Branch: apps[i%len(apps)].begin("k").prepare(), Commit: commit})
				}); n != 1 {
					t.Errorf("commit %t: %d round trips", commit, n)
				}
			}
			b.mustCount("k", 8)
			mustList(t)(s.PreparedApplications(within(t)))
			mustRun(t, s, next(addOne("submitted"))) // on a session that has had an application's role
		})
	}
}

// Services of three roles, a caller that has settled its own branch and one that has not, all in one message.
func TestMixedDecisionsLeaveNoErrorInTheLog(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	first, _ := b.newApp(true)
	second, _ := b.newApp(true)
	apps := []app{first, second, {t, connect(t, b.dsn)}}
	var names []string
	for round := range 6 {
		own := first.begin("own").prepare()
		first.do("COMMIT PREPARED '" + own.Name + "'")
		decisions := []sqldb.ApplicationDecision{commitOf(own), commitOf(second.begin("late").prepare())}
		for i := range apps {
			a := apps[(round+i)%len(apps)]
			decisions = append(decisions, expected(commitOf(a.begin(fmt.Sprint(i)).prepare())), expected(abortOf(a.begin(fmt.Sprint(-1-i)).prepare(), false)))
		}

		got, err := s.SettleApplications(within(t), decisions)
		must(t, err)
		for i, d := range decisions {
			if names = append(names, d.Name); got[i] != resource.Done {
				t.Errorf("%+v: %v", d, got[i])
			}
		}
	}
	first.want("SELECT string_agg(key || '=' || n, ' ' ORDER BY key) FROM counts", "0=6 1=6 2=6 late=6 own=6")

	// A wrong expectation shows that the log would name a branch.
	gone := first.begin("k").prepare()
	first.do("COMMIT PREPARED '" + gone.Name + "'")
	mustDecide(t, s, expected(commitOf(gone)), done)
	log := server.Tail(1 << 30)
	if !strings.Contains(log, gone.Name) {
		t.Errorf("the log lacks the error about %s", gone)
	}
	for _, name := range names {
		if strings.Contains(log, name) {
			t.Errorf("the log has an error about %s", name)
		}
	}
}

// A wrong expectation changes no result.
func TestDirectDecisionsOfBranchesThatCannotBeSettled(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	a, _ := b.newApp(true)
	stranger, _ := b.newApp(false)
	neighbour := newFixture(t, server)

	for _, c := range []struct {
		preparer app
		want     pb.Settled
		message  string
	}{
		{stranger, pb.Settled_SETTLED_UNSPECIFIED, "no member of the role"},
		{app{t, neighbour.direct()}, pb.Settled_HEURISTIC_HAZARD, "has no marker"},
	} {
		forged := a.begin("k").mark(false)
		a.do("ROLLBACK")
		c.preparer.do("BEGIN", "PREPARE TRANSACTION '"+forged.Name+"'")
		if got := mustDecide(t, s, expected(commitOf(forged)), c.want); !strings.Contains(got.Message, c.message) {
			t.Errorf("got %v, want %q", got, c.message)
		}
		c.preparer.do("ROLLBACK PREPARED '" + forged.Name + "'")
		mustDecide(t, s, expected(commitOf(a.begin("k").prepare())), done)
	}
	b.mustCount("k", 2)
}

func TestDirectDecisionAfterTheSessionWasEnded(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	a, _ := b.newApp(true)
	mustDecide(t, s, expected(commitOf(a.begin("k").prepare())), done)
	do(t, connect(t, server.AdminDSN(b.name)), "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE datname = current_database() AND starts_with(query, 'COMMIT PREPARED')")

	mustDecide(t, s, expected(commitOf(a.begin("k").prepare())), done)
	b.mustCount("k", 2)
}

// F2 and F5: the expectation does not replace the participant's row where the cluster has named no instance, or presumes.
func TestDirectDecisionsNeedATargetAndCertainty(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	a, _ := b.newApp(true)
	branch := a.begin("k").prepare()

	b.do("UPDATE concordat.participant SET unchecked_below = epoch + 1")
	if got := mustDecide(t, s, expected(abortOf(branch, true)), pb.Settled_SETTLED_UNSPECIFIED); got != sqldb.Kept {
		t.Errorf("a presumed abort: %v", got)
	}

	b.do("UPDATE concordat.participant SET instance = 'the original'")
	_, err := b.second().SettleApplications(within(t), []sqldb.ApplicationDecision{expected(commitOf(branch))})
	branchtest.MustBeTransient(t, err, "has not admitted")
	a.want(sqlOutcome(branch), "prepared")

	mustDecide(t, s, expected(commitOf(branch)), done)
}
