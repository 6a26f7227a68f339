package schema_test

import (
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// newShadowed returns a database in which a statement fails if it looks up any name on the search path.
func newShadowed(t *testing.T) *database {
	d := newPostgres(t)
	must(d, pgServer.ShadowCatalog(d.Context(), d.name))
	d.do(d.app, "ALTER DATABASE $DB SET search_path = "+dbserver.ShadowPath)
	return d
}

func (d *database) startPooler(settings ...string) dbserver.Pgbouncer {
	return pgServer.StartPgbouncer(d, d.adminUser, d.name, settings...)
}

// administer calls every method of schema.Admin, as the commands do. It calls check after each command.
func (d *database) administer(check func()) {
	d.Helper()
	d.plan()
	check()

	a := d.setUpAndServe()
	check()

	branch := d.prepare()
	_, drained := d.startDrain(d.Context(), schema.Drain{})
	d.commit(a, branch)
	must(d, <-drained)
	check()

	d.prepare()
	must(d, a.Close())
	admin := d.admin() // as for a restore point
	row, err := admin.ReadRow(d.Context(), "p")
	must(d, err)
	must(d, admin.Abandon(d.Context()))
	must(d, admin.Renew(d.Context(), "p", row.Incarnation))
	must(d, admin.Close())
	check()

	must(d, d.remove(time.Minute, true))
	check()
}

func TestTransactionPoolingIsRefused(t *testing.T) {
	d := newShadowed(t)
	pooler := d.startPooler("pool_mode = transaction")
	for _, attributes := range []string{"any", "read-write", "primary", "prefer-standby"} {
		_, err := pgschema.Connect(d.Context(), pooler.DSN()+"&target_session_attrs="+attributes, d.source)
		if d.mentions(err, "direct address"); participant.IsTransient(err) {
			d.Errorf("%s: the refusal is transient", attributes)
		}
		pooler.ExpectClean(d)
	}
}

func TestSessionPoolingIsAllowed(t *testing.T) {
	testgroup.NewestMariaDB(t)
	d := newShadowed(t)
	d.adminDSN = d.startPooler("pool_mode = session", "default_pool_size = 2").DSN()
	d.administer(func() {})

	// PgBouncer would make the second connection wait for two minutes.
	tooSmall := d.startPooler("pool_mode = session", "default_pool_size = 1")
	eventually.True(d, "the error names the cause", func() bool { // on a slow machine, the login itself may time out
		_, err := pgschema.Connect(d.Context(), tooSmall.DSN()+"&connect_timeout=1", d.source)
		return err != nil && strings.Contains(err.Error(), "two free sessions")
	})
}

// Two idle poolers behind a load balancer evade the detection: each connection always finds the same session, and never
// that of the other.
func TestUndetectedPoolerKeepsNothing(t *testing.T) {
	d := newShadowed(t)
	first := d.startPooler("pool_mode = transaction")
	second := d.startPooler("pool_mode = transaction")
	d.adminDSN = first.Balance(t, func(connection int) string { return []string{first.Address, second.Address}[connection%2] })

	d.administer(func() {
		first.ExpectClean(d)
		second.ExpectClean(d)
	})
}
