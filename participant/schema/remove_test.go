package schema_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

func TestRemovalStopsNewBranchesAndWaitsForOpenOnes(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.setUpAndServe()
		branch := d.prepare()

		d.mentions(d.remove(0, false), "prepared branches: 1")
		d.prepareFails("YC002", "database remove")
		branchtest.MustAbort(d, a, branchtest.NextRaw(""), pb.Reason_UNSUPPORTED, "concordat database remove")
		d.mentions(d.finding(d.serve(), "closed server"), "BROKEN")
		d.prepareFails("YC002") // that restart of the agent has not opened the database again

		// The caller commits, but the cluster has not heard of it.
		d.do(d.app, either(d, "COMMIT PREPARED '"+branch.Name+"'", "XA COMMIT "+xid(branch)))
		d.mentions(d.remove(0, false), "markers")
		d.commit(a, branch)

		must(d, d.setup())
		branch = d.prepare()
		prepareLate := sync.OnceValues(d.begin())
		removed := make(chan error, 1)
		go func() { removed <- d.remove(time.Minute, false) }()
		eventually.True(d, "the removal has begun", func() bool { return d.finding(a, "closed server") != "" })
		d.commit(a, branch)
		if d.isPostgres { // the open branch has read Concordat's tables, so the removal would wait until its timeout
			_, _ = prepareLate()
		}
		must(d, <-removed)

		if _, err := prepareLate(); err == nil {
			d.Error("a branch was prepared that no agent will settle")
		}
		d.want(d.app, "SELECT count(*) FROM item", "2")
	})
}

// busyDatabase is a database whose obstacles end after a minute.
type busyDatabase struct {
	schema.Admin
	start     time.Time
	obstacles []string
	hasAgent  func(elapsed time.Duration) bool
}

func (busyDatabase) CheckRemoval(context.Context) error  { return nil }
func (busyDatabase) CloseInstance(context.Context) error { return nil }

func (b busyDatabase) Inspect(context.Context) (schema.State, error) {
	return schema.State{Installed: schema.Installed{Version: 1}, UpToDate: true, AgentConnected: b.hasAgent(time.Since(b.start))}, nil
}

func (b busyDatabase) Drop(context.Context) ([]string, error) {
	if time.Since(b.start) < time.Minute {
		return b.obstacles, nil
	}
	return nil, nil
}

func TestRemovalWaitsOnlyForAnAgentThatExists(t *testing.T) {
	never := func(time.Duration) bool { return false }
	markers := schema.Obstacles(nil, 1)
	for name, c := range map[string]struct {
		busyDatabase
		failsWithin time.Duration // 0 if the removal succeeds
	}{
		"markers, and no agent":               {busyDatabase{obstacles: markers, hasAgent: never}, 4 * time.Second},
		"a prepared branch, and no agent":     {busyDatabase{obstacles: schema.Obstacles([]string{"t"}, 0), hasAgent: never}, 4 * time.Second},
		"the agent stops":                     {busyDatabase{obstacles: markers, hasAgent: func(d time.Duration) bool { return d < 10*time.Second }}, 14 * time.Second},
		"the agent keeps reconnecting":        {busyDatabase{obstacles: markers, hasAgent: func(d time.Duration) bool { return d%(10*time.Second) > 2*time.Second }}, 0},
		"a running transaction, and no agent": {busyDatabase{obstacles: []string{schema.RunningTransaction}, hasAgent: never}, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			c.start = time.Now()
			err := schema.Remove(t.Context(), c.busyDatabase, time.Hour, false)
			gaveUp := strings.Contains(fmt.Sprint(err), "No agent is connected") && time.Since(c.start) < c.failsWithin
			if c.failsWithin == 0 && err != nil || c.failsWithin > 0 && !gaveUp {
				t.Errorf("%s: after %s: %v", name, time.Since(c.start), err)
			}
		})
	}
}

func TestForcedRemoval(t *testing.T) {
	onBoth(t, func(d *database) {
		d.Parallel()
		other := newDatabase(d.T, d.isPostgres)
		a := d.setUpAndServe()
		otherAgent := other.setUpAndServe()

		// Poll as a running agent does, because the store closes idle connections.
		refused := make(chan error, 1)
		go func() { refused <- d.remove(time.Minute, true) }()
		eventually.True(d, "the removal has ended", func() bool {
			_, _ = a.Identity(d.Context())
			return len(refused) > 0
		})
		d.mentions(<-refused, "an agent is connected")

		must(d, a.Close())
		d.prepare()
		untouched := other.prepare()
		d.mentions(d.remove(time.Minute, false), "No agent is connected", "--force")
		must(d, d.remove(time.Minute, true))

		d.want(d.app, "SELECT n FROM item FOR UPDATE", "")
		other.commit(otherAgent, untouched)
	})
}

func TestRemovalKeepsWhatOthersHaveCreated(t *testing.T) {
	onBoth(t, func(d *database) {
		must(d, d.setup())
		table := either(d, "concordat.notes", "concordat_$DB.notes")
		d.do(d.root, "CREATE TABLE "+table+" (n int)")
		d.mentions(d.remove(time.Minute, false), "notes")
		d.do(d.root, "DROP TABLE "+table)
		must(d, d.remove(time.Minute, false))
	})
}

// startDrop begins to drop the schema while d.root writes to the markers in a transaction. It returns the session that
// waits for that transaction, or "" if the wait has timed out already.
func (d *database) startDrop() (waiter string, result <-chan string) {
	d.do(d.root, "BEGIN", "DELETE FROM $.marker")
	admin, observer := d.admin(), d.connect(d.adminUser)
	ended := make(chan string, 1)
	go func() {
		defer admin.Close()
		obstacles, err := admin.Drop(d.Context())
		ended <- fmt.Sprint(obstacles, err)
	}()

	waiters := either(d, "SELECT pid FROM pg_stat_activity WHERE datname = '$DB' AND wait_event_type = 'Lock'",
		"SELECT id FROM information_schema.processlist WHERE db = '$DB' AND state LIKE 'Waiting for table%'")
	eventually.True(d, "the removal waits", func() bool {
		waiter = d.text(observer, waiters)
		return waiter != "" || len(ended) > 0
	})
	return waiter, ended
}

// A branch commits while the removal waits for its locks. Its marker is the only proof of that commit.
func TestRemovalLooksAgainUnderItsLocks(t *testing.T) {
	onBoth(t, func(d *database) {
		d.wantSettlement(d.setUpAndServe(), commitOf(d.prepare()), resource.Done)
		d.do(d.root, "CREATE TEMPORARY TABLE late AS SELECT * FROM $.marker", "DELETE FROM $.marker")

		_, result := d.startDrop()
		d.do(d.root, "INSERT INTO $.marker SELECT * FROM late", "COMMIT")
		<-result
		d.want(d.root, "SELECT count(*) FROM $.marker", "1")
	})
}

// In PostgreSQL, the failure would abort the removal's transaction.
func TestRemovalStopsWithoutItsLocks(t *testing.T) {
	d := newMySQL(t)
	must(d, d.setup())
	waiter, result := d.startDrop()
	d.do(d.root, "KILL QUERY "+waiter)
	d.mentions(<-result, "interrupted")
}
