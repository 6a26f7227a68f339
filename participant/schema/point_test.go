package schema_test

import (
	"errors"
	"regexp"
	"testing"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// These tests use only the privileges that setup gives the agent.

func TestStamp(t *testing.T) {
	onBoth(t, func(d *database) {
		d.Parallel()
		must(d, d.setup())
		a, err := d.open()
		must(d, err)
		wantRefused := func(what string, err error) {
			if !errors.Is(err, sqldb.ErrStamp) {
				d.Errorf("%s: got %v", what, err)
			}
		}
		wantStamp := func(want string) {
			if got := branchtest.Instance(d, a).GetStamp(); got != want {
				d.Errorf("the stamp is %q, want %q", got, want)
			}
		}

		wantRefused("a stamp before the admission", a.WriteStamp(d.Context(), "A"))
		branchtest.Admit(d, a, branchtest.Binding)
		must(d, a.WriteStamp(d.Context(), "A"))
		wantRefused("the removal of another stamp", a.ClearStamp(d.Context(), "B"))
		wantStamp("A")

		position, err := a.LogPosition(d.Context())
		if hasLog := d.isPostgres || *useMySQL; !hasLog {
			d.mentions(err, "no binary log")
		} else if !regexp.MustCompile(either(d, `^\w+/\w+$`, `^binlog\.\d+:\d+$`)).MatchString(position) || err != nil {
			d.Errorf("the position is %q, %v", position, err)
		}

		// A server that was recovered to the point must keep its stamp.
		d.do(d.root, "UPDATE $.participant SET instance = 'original'")
		wantRefused("a removal on another instance", a.ClearStamp(d.Context(), "A"))
		branchtest.Admit(d, a, branchtest.Binding)

		must(d, a.ClearStamp(d.Context(), "A"))
		wantRefused("a second removal", a.ClearStamp(d.Context(), "A"))
		wantStamp("")
	})
}

func TestReturnToAPoint(t *testing.T) {
	onBoth(t, func(d *database) {
		d.Parallel()
		a := d.setUpAndServe()
		d.commit(a, d.prepare())
		must(d, a.WriteStamp(d.Context(), "A"))

		d.adminUser = d.options.AgentUser
		admin := d.admin()
		defer admin.Close()
		check := func(participant, stamp string) (*schema.Return, error) {
			return schema.CheckPoint(d.Context(), admin, participant, stamp, "n1")
		}
		refused := func(participant, stamp string) error { _, err := check(participant, stamp); return err }
		d.mentions(refused("q", "A"), "does not have this participant")
		d.mentions(refused("p", "B"), "not at this point")

		// Poll as a running agent does, because the store closes idle connections.
		result := make(chan error, 1)
		go func() { result <- refused("p", "A") }()
		eventually.True(d, "the check has ended", func() bool {
			_, _ = a.Identity(d.Context())
			return len(result) > 0
		})
		d.mentions(<-result, "an agent is connected")
		must(d, a.Close())
		d.prepare()

		// The first run is interrupted after its first step, and the third finds nothing left to do.
		must(d, admin.Abandon(d.Context()))
		second, err := check("p", "A")
		must(d, err)
		must(d, second.Apply(d.Context()))
		third, err := check("p", "A")
		must(d, err)
		must(d, third.Apply(d.Context()))
		_, err = schema.CheckPoint(d.Context(), admin, "p", "A", "n2")
		d.mentions(err, "for another node")

		d.want(d.app, "SELECT n FROM item FOR UPDATE", "1")
		d.prepareFails("admitted")
		a = d.serve()
		if id, err := a.Identity(d.Context()); id.Incarnation != second.Incarnation || third.Incarnation != second.Incarnation {
			d.Errorf("the incarnation is %q (%v), and the runs have chosen %q and %q", id.Incarnation, err, second.Incarnation, third.Incarnation)
		}
		d.commit(a, d.prepare())
		d.mentions(refused("p", "A"), "a cluster has used it since")
	})
}

// A server that is still recovering has passed the stamp, but may go on beyond the point.
func TestReadOnlyServerIsNotAtThePoint(t *testing.T) {
	d := newMySQL(t)
	a := d.setUpAndServe()
	must(d, errors.Join(a.WriteStamp(d.Context(), "A"), a.Close()))
	admin := d.admin()
	defer admin.Close()

	d.do(d.root, "SET GLOBAL read_only = ON")
	defer d.do(d.root, "SET GLOBAL read_only = OFF")
	_, err := schema.CheckPoint(d.Context(), admin, "p", "A", "n1")
	d.mentions(err, "wait until its recovery has reached the target")
}
