package schema_test

import (
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

func TestRemovalStopsNewBranchesAndWaitsForOpenOnes(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.setUpAndServe()
		branch := d.prepare()

		d.mentions(d.remove(0, false), "prepared branches: 1")
		d.prepareFails("YC002", "concordat database remove")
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
		d.mentions(d.remove(0, false), "--force")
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
