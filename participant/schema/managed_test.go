package schema_test

// These tests imitate managed services, as their vendors document them.

import (
	"context"
	"fmt"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"testing"

	driver "github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/mysql"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// After a failover of Aurora, the writer's address may lead to a reader, which has innodb_read_only but not read_only.
func TestAuroraReaderIsNotAPrimary(t *testing.T) {
	d := newMySQL(t)
	writer := myServer
	must(d, d.setup())

	var address atomic.Value
	address.Store(writer.Address())
	driver.RegisterDialContext("endpoint", func(ctx context.Context, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", address.Load().(string))
	})
	defer driver.DeregisterDialContext("endpoint")
	store, err := mysql.Open(d.Context(), mysql.Options{Name: "p", DSN: strings.Replace(d.dsn(d.options.AgentUser), "@tcp(", "@endpoint(", 1)})
	must(d, err)
	defer store.Close()
	branchtest.Admit(d, store, branchtest.Binding)
	aborted := d.prepare()
	d.wantSettlement(store.(agent), abortOf(aborted), resource.Done)
	d.want(d.app, d.outcome(aborted), "absent")
	admitted := d.routinesInstance()

	must(d, writer.Stop())
	reader, err := writer.Clone(d.Context(), "--innodb-read-only")
	must(d, writer.Restart(d.Context()))
	must(d, err)
	defer reader.Close()
	address.Store(reader.Address())
	myServer = reader
	defer func() { myServer = writer }()

	found, err := store.(agent).ListInstances(d.Context(), &pb.ListInstancesRequest{Reconnect: true})
	if err != nil || len(found.GetInstances()) > 0 {
		d.Errorf("the agent offers the reader to the cluster: %v, %v", found, err)
	}
	d.openFails("read-only")
	d.mentions(d.setup(), "use the DSN of the primary")

	session := d.connect(d.name)
	d.want(session, d.protectedReads("'serializable'"), "")
	branch, err := d.receipt(session, beginBranch(oldestLibrary))
	must(d, err)
	d.mentions(d.try(session, "XA START "+xid(branch), "CALL $.mark_branch(0)"), "YC002", "a read-only replica")

	// A reader lags, so it proves no rollback even if it should have the name of the admitted instance.
	session = d.connect(d.name)
	d.do(session, "SET @concordat_instance = CAST('"+admitted+"' AS BINARY)")
	d.want(session, d.outcome(aborted), "unknown")
}

// newManagedPostgres returns a database on a server of its own. Its administrator, customer, is not a superuser.
func newManagedPostgres(t *testing.T) *database {
	shared := pgServer // in which a superuser has created the owner role
	own, err := dbserver.StartPostgres(nil)
	must(t, err)
	pgServer = own
	t.Cleanup(func() {
		pgServer = shared
		must(t, own.Close())
	})

	d := newPostgres(t)
	d.do(d.root, "CREATE ROLE customer LOGIN CREATEROLE CREATEDB PASSWORD '"+own.Password()+"'", "GRANT $DB TO customer WITH ADMIN OPTION")
	d.adminUser = "customer"
	d.options.AgentUser = schema.DefaultAgentUser
	return d
}

func TestAdviceWithoutASuperuser(t *testing.T) {
	d := newManagedPostgres(t)
	login := " LOGIN PASSWORD '" + pgServer.Password() + "'"
	d.do(d.root, `CREATE ROLE "agent@project.iam"`+login, "CREATE ROLE colleague CREATEROLE"+login)
	d.options.AgentUser = "agent@project.iam"

	// Before version 16, CREATEROLE can become any role but a superuser, so no membership is missing.
	secondAdministrator := "admin"
	if d.text(d.root, "SELECT current_setting('server_version_num')::int >= 160000") == "true" {
		secondAdministrator = "colleague"
		_, grant, _ := strings.Cut(fmt.Sprint(d.setup()), "run: ")
		d.do(d.root, grant)
	}
	a := d.setUpAndServe()
	d.commit(a, d.prepare())
	d.mentions(d.finding(a, "application roles"), "FINE") // although customer may write

	d.adminUser = secondAdministrator
	d.mentions(d.drain(d.Context(), schema.Drain{}), "use the DSN of customer.")
	d.adminUser = "customer"
	must(d, d.drain(d.Context(), schema.Drain{}))
}

func TestFailedLoginOfAnIAMUserIsExplained(t *testing.T) {
	onBoth(t, func(d *database) {
		d.do(d.root, either(d, `CREATE USER "$DB@project.iam" PASSWORD 'newer'`, "CREATE USER '$DB@project.iam' IDENTIFIED BY 'newer'"))
		_, err := either(d, pgschema.Connect, myschema.Connect)(d.Context(), d.dsn(d.name+"@project.iam"), d.source)
		d.mentions(err, "the token has expired")
	})
}

// rotateUser runs the statements of the administrator's page for the new user $DB_clone.
func (d *database) rotateUser() {
	page, err := os.ReadFile("../../docs/operate/databases.md")
	must(d, err)
	_, section, _ := strings.Cut(string(page), "## Rotating users")
	block, _, _ := strings.Cut(strings.Split(section, "```sql")[either(d, 1, 2)], "```")
	d.runClient(strings.NewReplacer("bank_app", d.name, "bank", d.name, "concordat_agent", d.options.AgentUser, "…", pgServer.Password()).Replace(block))
}

func TestRotatingUserInPostgres(t *testing.T) {
	d := newManagedPostgres(t)
	a := d.setUpAndServe()
	clone := d.name + "_clone"
	d.do(d.root, "CREATE ROLE unprepared LOGIN PASSWORD '"+pgServer.Password()+"' IN ROLE $DB")
	_, err := d.beginAs("unprepared")()
	d.mentions(err, "YC002", "SET role", "docs/operate/databases.md#rotating-users")

	d.rotateUser()
	d.do(d.connect(clone), "BEGIN", "CALL $.begin_branch('t:12345678', 1000, 1000, false, NULL, 5); SET LOCAL idle_in_transaction_session_timeout = 0")
	eventually.True(d, "the agent ends the user's expired branch", func() bool {
		ended, err := a.(sqldb.SessionEnder).EndExpired(d.Context())
		must(d, err)
		return len(ended) > 0
	})

	branch, err := d.beginAs(clone)()
	must(d, err)
	d.do(d.root, "DROP ROLE $DB_clone") // its lease ends
	d.commit(a, branch)
	d.wantItems(1)
}

func TestRotatingUserInMySQL(t *testing.T) {
	d := newMySQL(t)
	a := d.setUpAndServe()
	clone := d.name + "_clone"
	d.do(d.root, "CREATE USER $DB_clone IDENTIFIED BY '"+myServer.Password()+"'", "GRANT ALL ON $DB.* TO $DB_clone")
	_, err := d.beginAs(clone)()
	d.mentions(err, "1370")

	d.rotateUser()
	branch, err := d.beginAs(clone)()
	must(d, err)
	d.do(d.root, "DROP USER $DB_clone")
	d.commit(a, branch)
	d.wantItems(1)
}
