package databases

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
	"github.com/concordat-tx/concordat/test/support/workload"
)

// victim is a process that a test kills and restarts.
type victim struct {
	name      string
	databases []string // where its branches stay prepared while it is down
	kill      func() error
	restart   func() error // returns when it is reachable again

	settled []time.Duration // from each restart until those branches were settled
	waited  int             // total number of those branches
}

// serverOf returns the server of a database as a victim.
func serverOf(kind string) *victim {
	kill := postgres.Kill
	restart := postgres.Restart
	if kind == maria {
		kill = mariaDB.Kill
		restart = mariaDB.Restart
	}
	return &victim{name: "server of " + kind, databases: []string{kind}, kill: kill, restart: func() error { return restart(context.Background()) }}
}

func (w *fixture) victims() []*victim {
	agent := func(kind string) *victim {
		a := w.Participants[kind]
		return &victim{name: "agent of " + kind, databases: []string{kind}, kill: a.Kill, restart: func() error {
			err := a.Start()
			eventually.True(w.T, a.Name+" listens", func() bool {
				conn, err := net.Dial("tcp", a.Endpoint)
				return err == nil && conn.Close() == nil
			})
			return err
		}}
	}
	var leader *localcluster.Node
	return []*victim{
		serverOf(pg), serverOf(maria), agent(pg), agent(maria),
		{name: "leader", databases: databases, kill: func() (err error) {
			if leader, err = w.AwaitLeader(within(w.T)); err != nil {
				return err
			}
			return leader.Kill()
		}, restart: func() error {
			_, err := w.AwaitLeader(within(w.T))
			return errors.Join(err, leader.Start())
		}},
	}
}

// Servers, agents and the leader are killed during contended transfers and interactive transactions. Every reported
// outcome holds, no update is lost, no uncommitted data is read, sums are always exact, and no branch stays prepared.
func TestKilled(t *testing.T) {
	testgroup.Settlement(t)
	w := newFixture(t)
	l := newLoad(w, kv, pg, maria)
	defer l.logProgress()
	stop := l.start()
	defer stop() // also when it fails

	victims := w.victims()
	for range *rounds {
		for _, v := range victims {
			l.AwaitCommits(t, workload.Submitted, workload.Interactive)
			w.killAndRestart(v)
		}
	}

	l.AwaitCommits(t, workload.Submitted, workload.Interactive)
	eventually.True(t, "the load has done enough work for the audit", func() bool {
		testedIsolation := l.refusals.Load() >= 10 && l.bumps.Load() >= 10 && l.sums.Load() >= 3 && l.reads.Load() >= 50
		return l.commits(workload.Submitted) >= 100 && testedIsolation || t.Failed()
	})
	stop()
	l.audit()
	for _, v := range victims {
		slices.Sort(v.settled)
		t.Logf("%-18s killed %d times; %3d branches waited, settled within %v to %v of its return",
			v.name, len(v.settled), v.waited, v.settled[0], v.settled[len(v.settled)-1])
	}
}

// killAndRestart restarts v and checks that the branches it left prepared are settled in time.
func (w *fixture) killAndRestart(v *victim) {
	w.T.Helper()
	must(w.T, v.kill())
	left, err := w.held(v.databases)
	down := err != nil // the victim is a database server
	must(w.T, v.restart())
	returned := time.Now()
	if down {
		left, err = w.held(v.databases)
		must(w.T, err)
	}
	eventually.Within(w.T, *settleLimit, fmt.Sprintf("the branches %v are settled after the return of the %s", left, v.name), func() bool {
		now, err := w.held(v.databases)
		return err == nil && !slices.ContainsFunc(left, func(name string) bool { return slices.Contains(now, name) })
	})
	v.waited += len(left)
	v.settled = append(v.settled, time.Since(returned).Round(time.Millisecond))
}

// held returns the prepared branches in the given databases.
func (w *fixture) held(databases []string) ([]string, error) {
	var list []string
	for _, kind := range databases {
		names, err := dbs[kind].prepared(within(w.T))
		if err != nil {
			return nil, err
		}
		list = append(list, names...)
	}
	return list, nil
}
