package schema_test

import (
	"cmp"
	"context"
	"crypto/rand"
	"database/sql"
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib" // the driver "pgx"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/mysql"
	"github.com/concordat-tx/concordat/participant/postgres"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
	"github.com/concordat-tx/concordat/test/support/skip"
)

var (
	useMySQL = flag.Bool("mysql", false, "test with MySQL instead of MariaDB")

	pgServer *dbserver.Postgres
	myServer *dbserver.MariaDB

	startMyServer = dbserver.StartMariaDB

	must = branchtest.Must
)

func TestMain(m *testing.M) { os.Exit(run(m)) }

func run(m *testing.M) int {
	flag.Parse()
	ramdisk.Use()

	var err error
	if pgServer, err = dbserver.StartPostgres(nil); err != nil {
		return skip.Status(err)
	}
	defer pgServer.Close()

	if *useMySQL {
		startMyServer = dbserver.StartMySQL
	}
	if myServer, err = startMyServer(context.Background()); err != nil {
		return skip.Status(err)
	}
	defer myServer.Close()
	return m.Run()
}

// database belongs to an application's user of the same name, and has the table item. It is not set up at first.
type database struct {
	*testing.T
	isPostgres bool
	name       string
	root, app  *sql.Conn

	watchedUntil int64 // what prepare passes to mark_branch

	// What setup uses.
	adminUser string
	adminDSN  string // replaces the direct address, unless it is empty
	source    schema.Source
	options   schema.Options
}

func newPostgres(t *testing.T) *database { return newDatabase(t, true) }
func newMySQL(t *testing.T) *database    { return newDatabase(t, false) }

// onBoth runs a test with a new database on each server.
func onBoth(t *testing.T, test func(d *database)) {
	t.Run("postgres", func(t *testing.T) { test(newPostgres(t)) })
	t.Run("mysql", func(t *testing.T) { test(newMySQL(t)) })
}

func newDatabase(t *testing.T, isPostgres bool) *database {
	if isPostgres && *useMySQL {
		t.Skip("-mysql changes nothing for PostgreSQL, so this runs only without it")
	}

	d := &database{T: t, isPostgres: isPostgres}
	var err error
	d.name, err = either(d, pgServer.NewEmptyDatabase, myServer.NewEmptyDatabase)(t.Context())
	must(t, err)

	d.logIn()
	d.do(d.app, "CREATE TABLE item (n int)")
	return d
}

// reopenMySQL returns a database that newMySQL has created on the server of which myServer is a clone.
func reopenMySQL(t *testing.T, name string) *database {
	d := &database{T: t, name: name}
	d.logIn()
	return d
}

func (d *database) logIn() {
	d.adminUser, d.source = either(d, "admin", "root"), either(d, pgschema.Current, myschema.Current)
	d.options = schema.Options{AgentUser: d.name + "_agent", AgentPassword: either(d, pgServer.Password(), myServer.Password()), AppUsers: []string{d.name}}
	d.options.AllowExperimentalMariaDB = true
	d.root, d.app = d.connect(d.adminUser), d.connect(d.name)
}

func either[T any](d *database, forPostgres, forMySQL T) T {
	if d.isPostgres {
		return forPostgres
	}
	return forMySQL
}

func (d *database) dsn(user string) string {
	return either(d, pgServer.DSN(user, d.name), myServer.DSN(user, myServer.Password(), d.name))
}

func (d *database) connect(user string) *sql.Conn { return d.connectTo(d.dsn(user)) }

func (d *database) connectTo(dsn string) *sql.Conn {
	pool, err := sql.Open(either(d, "pgx", "mysql"), dsn)
	must(d, err)
	session, err := pool.Conn(d.Context())
	must(d, err)
	d.Cleanup(func() { _, _ = session.Close(), pool.Close() })
	return session
}

// expand replaces $DB by the database's name, and "$." by the prefix of Concordat's tables and routines.
func (d *database) expand(statement string) string {
	return strings.NewReplacer("$DB", d.name, "$.", either(d, "concordat.", "concordat_"+d.name+".concordat_")).Replace(statement)
}

func (d *database) try(db *sql.Conn, statements ...string) error {
	for _, statement := range statements {
		if _, err := db.ExecContext(d.Context(), d.expand(statement)); err != nil {
			return err
		}
	}
	return nil
}

func (d *database) do(db *sql.Conn, statements ...string) {
	d.Helper()
	must(d, d.try(db, statements...))
}

// text returns the rows of a query with one column, as lines.
func (d *database) text(db *sql.Conn, query string) string {
	d.Helper()
	rows, err := db.QueryContext(d.Context(), d.expand(query))
	must(d, err)
	defer rows.Close()

	var lines []string
	for rows.Next() {
		var line string
		must(d, rows.Scan(&line))
		lines = append(lines, line)
	}
	must(d, rows.Err())
	return strings.Join(lines, "\n")
}

func (d *database) want(db *sql.Conn, query, want string) {
	d.Helper()
	if got := d.text(db, query); got != want {
		d.Errorf("%s: got %q, want %q", query, got, want)
	}
}

// mentions checks that an error, a finding or a list of warnings has all the texts.
func (d *database) mentions(got any, texts ...string) {
	d.Helper()
	for _, text := range texts {
		if !strings.Contains(fmt.Sprint(got), d.expand(text)) {
			d.Errorf("want %q in: %v", d.expand(text), got)
		}
	}
}

func (d *database) admin() schema.Admin {
	d.Helper()
	admin, err := either(d, pgschema.Connect, myschema.Connect)(d.Context(), cmp.Or(d.adminDSN, d.dsn(d.adminUser)), d.source)
	must(d, err)
	return admin
}

func (d *database) plan() *schema.Plan {
	d.Helper()
	admin := d.admin()
	defer admin.Close()
	plan, err := admin.Plan(d.Context(), d.options)
	must(d, err)
	return plan
}

func (d *database) setup() error {
	admin := d.admin()
	defer admin.Close()
	return schema.Setup(d.Context(), admin, d.options)
}

func (d *database) remove(wait time.Duration, force bool) error {
	admin := d.admin()
	defer admin.Close()
	return schema.Remove(d.Context(), admin, wait, force)
}

type agent interface {
	postgres.Store
	sqldb.FailoverDatabase
}

// open opens the participant p, without a Work.
func (d *database) open() (agent, error) { return d.openAs("p") }

func (d *database) openAs(name string) (_ agent, err error) {
	var store postgres.Store
	if dsn := d.dsn(d.options.AgentUser); d.isPostgres {
		store, err = postgres.Open(d.Context(), postgres.Options{Name: name, DSN: dsn + "?target_session_attrs=primary"})
	} else {
		store, err = mysql.Open(d.Context(), mysql.Options{Name: name, DSN: dsn})
	}
	if err != nil {
		return nil, err
	}
	d.Cleanup(func() { _ = store.Close() })
	return store.(agent), nil
}

func (d *database) openFails(texts ...string) {
	d.Helper()
	_, err := d.open()
	d.mentions(err, texts...)
}

// serve opens the participant, and admits it to a cluster.
func (d *database) serve() agent {
	d.Helper()
	a, err := d.open()
	must(d, err)
	branchtest.Admit(d, a, branchtest.Binding)
	return a
}

func (d *database) setUpAndServe() agent {
	d.Helper()
	must(d, d.setup())
	return d.serve()
}

func (d *database) finding(a agent, subject string) string {
	d.Helper()
	findings, err := a.Diagnose(d.Context())
	must(d, err)
	for _, f := range findings {
		if f.GetSubject() == subject {
			return fmt.Sprint(f.GetLevel(), " ", f.GetMessage(), "; ", f.GetMend())
		}
	}
	return ""
}

// oldestLibrary is the lowest revision that the routines of both dialects serve. On MySQL, it uses the earlier names.
const oldestLibrary = 5

// oldestOnMySQL is what the same release's libraries pass there.
const oldestOnMySQL = 4

func beginBranch(version int) string {
	return fmt.Sprintf("CALL $.begin_branch('t:%s', 60000, 5000, false, NULL, %d)", rand.Text()[:15], version)
}

// begin sends what the oldest library sends, and inserts a row. The function that it returns prepares the branch.
func (d *database) begin() (prepare func() (receipt.Branch, error)) { return d.beginAs(d.name) }

func (d *database) beginAs(user string) (prepare func() (receipt.Branch, error)) {
	const insert = "INSERT INTO item (n) VALUES (1)"
	session := d.connect(user)
	var branch receipt.Branch
	var steps []string
	var err error
	if d.isPostgres {
		if err = d.try(session, "BEGIN", beginBranch(oldestLibrary), insert); err == nil {
			branch, err = d.receipt(session, "SELECT $.name_branch(false)")
		}
		steps = []string{fmt.Sprintf("CALL $.mark_branch('p=%s', %d)", branch.Name, d.watchedUntil), "PREPARE TRANSACTION '" + branch.Name + "'"}
	} else if branch, err = d.receipt(session, beginBranch(oldestOnMySQL)); err == nil {
		err = d.try(session, "XA START "+xid(branch), insert)
		steps = []string{fmt.Sprintf("CALL $.mark_branch(%d)", d.watchedUntil), "XA END " + xid(branch), "XA PREPARE " + xid(branch), "CALL $.end_branch(true)"}
	}

	return func() (receipt.Branch, error) {
		if err == nil {
			err = d.try(session, steps...)
		}
		return branch, err
	}
}

// receipt returns the branch in the result of a query.
func (d *database) receipt(session *sql.Conn, query string) (branch receipt.Branch, err error) {
	var text string
	if err = session.QueryRowContext(d.Context(), d.expand(query)).Scan(&text); err == nil {
		text, _, _ = strings.Cut(text, "\t")
		_, branch, err = receipt.Parse("receipt", text)
	}
	return branch, err
}

func xid(branch receipt.Branch) string {
	gtrid, bqual := branch.XID()
	return "'" + gtrid + "','" + bqual + "'"
}

func (d *database) prepare() receipt.Branch {
	d.Helper()
	branch, err := d.begin()()
	must(d, err)
	return branch
}

func (d *database) prepareFails(texts ...string) {
	d.Helper()
	_, err := d.begin()()
	d.mentions(err, texts...)
}

// commit lets the agent commit a branch, and delete its marker.
func (d *database) commit(a agent, branch receipt.Branch) {
	d.Helper()
	settled, err := a.SettleApplications(d.Context(), []sqldb.ApplicationDecision{{Branch: branch, Commit: true}})
	if err != nil || settled[0] != resource.Done {
		d.Fatalf("commit: %v, %v", settled, err)
	}
	must(d, a.DeleteMarkers(d.Context(), []receipt.Branch{branch}))
}
