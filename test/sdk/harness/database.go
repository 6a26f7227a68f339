package harness

import (
	"context"
	"database/sql"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib" // the driver "pgx"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// Engine is a kind of database server.
type Engine string

const (
	Postgres  Engine = "postgres"
	Pgbouncer Engine = "pgbouncer" // PostgreSQL behind pgbouncer in transaction mode
	MariaDB   Engine = "mariadb"
	MySQL     Engine = "mysql"
)

// IsPostgres reports whether the server is PostgreSQL, with or without pgbouncer.
func (e Engine) IsPostgres() bool { return e == Postgres || e == Pgbouncer }

const maxConnections = "1000" // for several applications with three pools each

// readCommitted is the level that the guide for MariaDB and MySQL begins with. Cases for their own default set it on a session.
const readCommitted = "--transaction-isolation=READ-COMMITTED"

// Server is a database server.
type Server struct {
	Process interface {
		Kill() error
		Pause() error
		Resume() error
		Restart(context.Context) error
		Port() int
		Password() string
		NewEmptyDatabase(context.Context) (string, error)
		Setup(context.Context, string, schema.Options) error
		Close() error
	}
	Engine Engine
}

// StartServer runs PostgreSQL, MariaDB or MySQL until the test ends.
func StartServer(t testing.TB, engine Engine) *Server {
	t.Helper()
	s := &Server{Engine: engine}
	var err error
	switch engine {
	case Postgres:
		s.Process, err = dbserver.StartPostgres(map[string]string{"max_connections": maxConnections, "max_prepared_transactions": maxConnections})
	case MariaDB:
		s.Process, err = dbserver.StartMariaDB(t.Context(), readCommitted)
	case MySQL:
		s.Process, err = dbserver.StartMySQL(t.Context(), readCommitted)
	default:
		err = fmt.Errorf("%s is no server", engine)
	}
	skip.IfMissing(t, err)
	t.Cleanup(func() { must(t, s.Process.Close()) })
	if m, ok := s.Process.(*dbserver.MariaDB); ok {
		_, err = m.Admin().Exec("SET GLOBAL max_connections = " + maxConnections)
		must(t, err)
	}
	return s
}

// Database is a database with the table accounts. Its connections are those of the server's administrator.
type Database struct {
	*sql.DB
	Server *Server
	// Name is also the name of the user that owns it. DSN is that user's.
	Name, DSN string
	// Participants has the name of each agent.
	Participants []string
	// AgentArgs are added to their command lines.
	AgentArgs []string
}

// NewDatabase creates a database, for which Start will run one agent for each participant.
func (s *Server) NewDatabase(t testing.TB, participants ...string) *Database {
	t.Helper()
	d := &Database{Server: s, Participants: participants}
	var err error
	const accounts = "CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint NOT NULL)"
	switch server := s.Process.(type) {
	case *dbserver.Postgres:
		d.Name, err = server.NewDatabase(t.Context())
		must(t, err)
		d.DSN = server.DSN(d.Name, d.Name)
		d.DB, err = sql.Open("pgx", server.AdminDSN(d.Name))
	case *dbserver.MariaDB:
		d.DSN, err = server.Create(t.Context())
		must(t, err)
		config, parseErr := mysql.ParseDSN(d.DSN)
		must(t, parseErr)
		d.Name = config.DBName
		d.DB, err = sql.Open("mysql", server.DSN("root", server.Password(), d.Name))
	}
	must(t, err)
	t.Cleanup(func() { _ = d.Close() })
	if len(participants) > 1 {
		must(t, s.Process.Setup(t.Context(), d.Name, schema.Options{AgentUser: d.Name, Participants: participants}))
	}
	if s.Engine == Postgres { // the agent would list the settings in the code of one case for all others, at any moment
		d.Do(t, "CREATE OR REPLACE PROCEDURE concordat.note_code(settings text[], has_handlers boolean) LANGUAGE sql AS ''")
	}
	d.SetMaxIdleConns(32)
	d.Define(t, accounts)
	return d
}

// Admin connects as the administrator's commands do. The caller closes the session.
func (d *Database) Admin(ctx context.Context) (schema.Admin, error) {
	if server, isPostgres := d.Server.Process.(*dbserver.Postgres); isPostgres {
		return pgschema.Connect(ctx, server.AdminDSN(d.Name), pgschema.Current)
	}
	server := d.Server.Process.(*dbserver.MariaDB)
	return myschema.Connect(ctx, server.DSN("root", server.Password(), d.Name), myschema.Current)
}

// Define runs statements that create objects for the database's user.
func (d *Database) Define(t testing.TB, statements ...string) {
	t.Helper()
	for _, statement := range statements {
		if d.Server.Engine == Postgres {
			statement = "SET LOCAL ROLE " + d.Name + "; " + statement
		}
		d.Do(t, statement)
	}
}

// Declare makes the branches of a PostgreSQL database compare a setting. The scope is "transaction", "session", or empty
// for a name that setup has only found. Unlike setup, it does not also list the names in the objects of other cases.
func (d *Database) Declare(t testing.TB, setting, scope string) {
	t.Helper()
	d.Do(t, fmt.Sprintf("INSERT INTO concordat.setting VALUES ('%s', nullif('%s', ''))", setting, scope))
	if d.Column(t, "SELECT concordat.lists_settings()")[0] == "false" {
		d.Do(t, "CREATE OR REPLACE FUNCTION concordat.lists_settings() RETURNS boolean IMMUTABLE RETURN true")
	}
}

// Do runs a statement.
func (d *Database) Do(t testing.TB, statement string) {
	t.Helper()
	if _, err := d.Exec(statement); err != nil {
		t.Fatalf("%s: %v", statement, err)
	}
}

// Column returns the last column of a query.
func (d *Database) Column(t testing.TB, query string) (values []string) {
	t.Helper()
	values, err := LastColumn(d.Query(query))
	if err != nil {
		t.Fatalf("%s: %v", query, err)
	}
	return values
}

// LastColumn takes the results of a Query.
func LastColumn(rows *sql.Rows, queryErr error) (values []string, err error) {
	if queryErr != nil {
		return nil, queryErr
	}
	defer rows.Close()
	columns, err := rows.Columns()
	if err != nil {
		return nil, err
	}

	var last sql.NullString
	targets := make([]any, len(columns))
	for i := range targets {
		targets[i] = &last
	}
	for rows.Next() {
		if err := rows.Scan(targets...); err != nil {
			return nil, err
		}
		values = append(values, last.String)
	}
	return values, rows.Err()
}

// Prepared returns the names of the prepared branches in the database's server. MariaDB and MySQL omit the colon after RUN.
func (d *Database) Prepared(t testing.TB) []string {
	t.Helper()
	if d.Server.Engine == Postgres {
		return d.Column(t, "SELECT gid FROM pg_prepared_xacts")
	}
	return d.Column(t, "XA RECOVER")
}

// acceptsBranches reports whether the cluster has admitted the database for each participant. Only then does its row have
// the owner of new branches, without which none can be prepared.
func (d *Database) acceptsBranches(t testing.TB) bool {
	t.Helper()
	table := "concordat_" + d.Name + ".concordat_owner"
	if d.Server.Engine == Postgres {
		table = "concordat.owner"
	}
	return len(d.Column(t, "SELECT owner FROM "+table+" WHERE owner <> ''")) == len(d.Participants)
}

// Markers returns the markers that no service watches.
func (d *Database) Markers(t testing.TB) []string {
	t.Helper()
	if d.Server.Engine == Postgres {
		return d.Column(t, "SELECT branch FROM concordat.marker WHERE watched_until IS NULL")
	}
	return d.Column(t, "SELECT branch FROM concordat_"+d.Name+".concordat_marker WHERE watched_until IS NULL")
}

// Pool is the configuration of a test application's pool.
type Pool struct {
	Kind        Engine `json:"kind"`
	Host        string `json:"host"`
	Port        int    `json:"port"`
	User        string `json:"user"`
	Password    string `json:"password"`
	Database    string `json:"database"`
	Size        int    `json:"size"`
	Participant string `json:"participant"`
	Pooler      bool   `json:"pooler"`
}

// Pools are the pools of a test application.
type Pools struct {
	A      Pool `json:"a"`
	B      Pool `json:"b"`
	Strict Pool `json:"strict"`
}

// Pool returns a pool of the database's user. If the database has several participants, the pool names the first.
func (d *Database) Pool(size int) Pool {
	process := d.Server.Process
	p := Pool{Kind: d.Server.Engine, Host: "127.0.0.1", Port: process.Port(), User: d.Name, Password: process.Password(), Database: d.Name, Size: size}
	if len(d.Participants) > 1 {
		p.Participant = d.Participants[0]
	}
	return p
}

// Pooled runs pgbouncer in transaction mode until the test ends, and returns pools that connect through it.
func (p Pools) Pooled(t testing.TB) Pools {
	t.Helper()
	skip.IfMissing(t, skip.NeedsProgram("pgbouncer", "pgbouncer"))
	port := FreePort(t)
	text := fmt.Sprintf("[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = %d\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\n"+
		"server_round_robin = 1\nmax_client_conn = %s\ndefault_pool_size = 100\nignore_startup_parameters = extra_float_digits\n"+
		"log_connections = 0\nlog_disconnections = 0\n[databases]\n", port, maxConnections)
	for _, pool := range []*Pool{&p.A, &p.B, &p.Strict} {
		text += fmt.Sprintf("%s = host=%s port=%d user=%s password=%s\n", pool.Database, pool.Host, pool.Port, pool.User, pool.Password)
		pool.Port = port
		pool.Pooler = true
	}
	file := filepath.Join(dbserver.OpenTemp(t), "pgbouncer.ini")
	must(t, os.WriteFile(file, []byte(text), 0o644))
	process := NewProcess(t, "pgbouncer", []string{"pgbouncer", file}, nil, os.Geteuid() == 0) // it refuses to run as root
	must(t, process.Start())
	AwaitListener(t, process, fmt.Sprint("127.0.0.1:", port))
	return p
}
