package mysql

import (
	"cmp"
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/statements"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// connector wraps the driver's connections in conn. They start in the journal's role.
type connector struct {
	driver.Connector
	m      *manager
	oneUse bool // the connections are for branches, and the pool closes each after its first use
}

func (k *connector) Connect(ctx context.Context) (driver.Conn, error) {
	plain, err := k.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	full, ok := plain.(driverConn)
	if !ok {
		return nil, errors.Join(fmt.Errorf("the driver's connection %T lacks a required interface", plain), plain.Close())
	}
	c := &conn{driverConn: full, oneUse: k.oneUse}
	if err := k.setUp(ctx, c); err != nil {
		return nil, errors.Join(err, plain.Close())
	}
	return c, nil
}

func (k *connector) setUp(ctx context.Context, c *conn) error {
	server := k.m.server
	statements := []string{"SET ROLE " + server.journal}
	if k.oneUse {
		current, err := c.queryText(ctx, "SELECT COALESCE(CURRENT_ROLE(), '')")
		if err != nil {
			return err
		}
		c.workRoles = server.workRoles(current)
	} else {
		statements = append(statements, "USE "+server.journal, "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
	}
	for _, statement := range statements {
		if _, err := c.ExecContext(ctx, statement, nil); isDenied(err) {
			return fmt.Errorf("the journal needs a database and a role named %s (%w); %s", server.journal, err, server.setupAdvice())
		} else if err != nil {
			return err
		}
	}
	return k.m.identify(ctx, c)
}

// driverConn lists the interfaces that the driver's connections implement.
type driverConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ExecerContext
	driver.QueryerContext
	driver.ConnPrepareContext
	driver.Pinger
	driver.SessionResetter
	driver.Validator
	driver.NamedValueChecker
}

// conn checks every statement of a Work. It records the first error, even if the Work ignores it, and then refuses
// all further statements (I4).
type conn struct {
	driverConn
	oneUse     bool
	session    uint64       // CONNECTION_ID()
	instance   string       // see sqlIdentify
	workRoles  string       // see server.workRoles
	unfinished atomic.Int32 // statements that are running, and rows that are open; they may yet fail

	mu     sync.Mutex               // guards the fields below
	check  func(query string) error // nil unless a Work is running
	failed error
}

// queryText returns the first value that query selects.
func (c *conn) queryText(ctx context.Context, query string) (string, error) {
	rows, err := c.QueryContext(ctx, query, nil)
	if err != nil {
		return "", err
	}
	defer rows.Close()
	row := make([]driver.Value, 1)
	err = rows.Next(row)
	return fmt.Sprintf("%s", row[0]), err
}

// startWork applies check to all statements until endWork.
func (c *conn) startWork(check func(query string) error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.check = check
}

// endWork stops checking statements and returns the first error since startWork.
func (c *conn) endWork() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.check = nil
	if c.failed == nil && c.unfinished.Load() > 0 {
		return resource.Abort(pb.Reason_APPLICATION, "the Work function did not close its sql.Rows, or returned while a statement was running")
	}
	return c.failed
}

var errNestedBegin = resource.Abort(pb.Reason_UNSUPPORTED, "the connection is already in a transaction: do not call BeginTx")

// BeginTx is rejected in a branch, with a clearer error than the server gives.
func (c *conn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	if c.oneUse {
		return nil, errNestedBegin
	}
	return c.driverConn.BeginTx(ctx, options)
}

var errOpenRows = resource.Abort(pb.Reason_APPLICATION, "a statement began while sql.Rows were open: close them first")

// admit returns an error if a Work may not run query now.
func (c *conn) admit(query string) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.check == nil:
		return nil
	case c.failed != nil: // after a deadlock there may be no transaction left, and the statement would commit by itself
		return fmt.Errorf("not executed, because an earlier statement failed: %w", c.failed)
	case c.unfinished.Load() > 0: // the driver would fail, and database/sql would then wait for the rows
		return errOpenRows
	}
	return c.check(query)
}

// begin counts a statement or its rows as unfinished until the first call of end.
func (c *conn) begin() (end func()) {
	c.unfinished.Add(1)
	return sync.OnceFunc(func() { c.unfinished.Add(-1) })
}

// record returns err, and keeps it if it is the first failure of a Work.
func (c *conn) record(err error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	// The driver returns both values unwrapped: EOF ends rows, and ErrSkip asks for a prepared statement.
	if c.check != nil && c.failed == nil && err != io.EOF && err != driver.ErrSkip {
		c.failed = err
	}
	return err
}

// statement checks query, calls f to execute it, and records the error.
func statement[T any](c *conn, query string, f func() (T, error)) (result T, err error) {
	if err = c.admit(query); err == nil {
		defer c.begin()()
		result, err = f()
	}
	return result, c.record(err)
}

// IsValid reports whether the pool may reuse the connection.
func (c *conn) IsValid() bool { return !c.oneUse && c.driverConn.IsValid() }

// CheckNamedValue converts an argument. If that fails, so does its statement.
func (c *conn) CheckNamedValue(v *driver.NamedValue) error {
	return c.record(c.driverConn.CheckNamedValue(v))
}

func (c *conn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	return statement(c, query, func() (driver.Result, error) { return c.driverConn.ExecContext(ctx, query, args) })
}

func (c *conn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	return statement(c, query, func() (driver.Rows, error) { return c.rows(c.driverConn.QueryContext(ctx, query, args)) })
}

func (c *conn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	s, err := statement(c, query, func() (driver.Stmt, error) { return c.driverConn.PrepareContext(ctx, query) })
	if err != nil {
		return nil, err
	}
	return &stmt{s, c, query}, nil
}

// stmt is a prepared statement of a conn.
type stmt struct {
	driver.Stmt
	c     *conn
	query string
}

var errArguments = errors.New("wrong number of arguments")

// NumInput keeps database/sql from counting the arguments, because conn would not see its error.
func (s *stmt) NumInput() int { return -1 }

// withArguments is statement for s. It first checks the number of arguments.
func withArguments[T any](s *stmt, args []driver.NamedValue, f func() (T, error)) (T, error) {
	return statement(s.c, s.query, func() (none T, _ error) {
		if want := s.Stmt.NumInput(); len(args) != want {
			return none, fmt.Errorf("%w: expected %d arguments, got %d", errArguments, want, len(args))
		}
		return f()
	})
}

func (s *stmt) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	return withArguments(s, args, func() (driver.Result, error) { return s.Stmt.(driver.StmtExecContext).ExecContext(ctx, args) })
}

func (s *stmt) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return withArguments(s, args, func() (driver.Rows, error) { return s.c.rows(s.Stmt.(driver.StmtQueryContext).QueryContext(ctx, args)) })
}

// driverRows lists the interfaces that the driver's rows implement.
type driverRows interface {
	driver.RowsNextResultSet
	driver.RowsColumnTypeDatabaseTypeName
	driver.RowsColumnTypeNullable
	driver.RowsColumnTypePrecisionScale
	driver.RowsColumnTypeScanType
}

// rows records the errors that follow the first row or result set, as when a procedure fails after a SELECT.
type rows struct {
	driverRows
	c   *conn
	end func()
}

func (c *conn) rows(r driver.Rows, err error) (driver.Rows, error) {
	if err != nil {
		return nil, err
	}
	return &rows{r.(driverRows), c, c.begin()}, nil
}

func (r *rows) Next(dest []driver.Value) error { return r.c.record(r.driverRows.Next(dest)) }
func (r *rows) NextResultSet() error           { return r.c.record(r.driverRows.NextResultSet()) }

// Close reads the rest of the response.
func (r *rows) Close() error {
	defer r.end()
	return r.c.record(r.driverRows.Close())
}

// checkStatement rejects a statement that cannot be part of a branch.
func (m *manager) checkStatement(query string) error {
	if err := statements.Check("the statement", query); err != nil {
		return err
	}
	if name := applicationObjects.FindString(query); name != "" {
		return resource.Abort(pb.Reason_UNSUPPORTED, "%s belongs to Concordat's interactive transactions: do not name it, and pass such a text as an argument", name)
	}
	if mentions(query, userLocks) != "" {
		return resource.Abort(pb.Reason_UNSUPPORTED, "user-level locks outlive the branch: lock rows with SELECT … FOR UPDATE")
	}
	if table := mentions(query, *m.unsafeTables.names.Load()); table != "" {
		return resource.Abort(pb.Reason_UNSUPPORTED, "%s, which is not transactional, so writes to it cannot be rolled back; "+
			"ALTER TABLE … ENGINE=InnoDB", table)
	}
	return nil
}

// applicationObjects matches the tables and procedures in the application's database, also in strings and comments.
// Privileges cannot exclude them from a grant on that database. The server ignores accents in a procedure's name.
var applicationObjects = regexp.MustCompile("(?i)" + regexp.MustCompile("[a-z]").ReplaceAllString(
	"concordat_(owner|marker|(begin|mark|end)_branch|limit_lock_wait|branch_outcome)", `[$0\x{80}-\x{24F}\x{1E00}-\x{1EFF}]`))

var userLocks = map[string]string{"get_lock": "1", "release_lock": "1", "release_all_locks": "1"}

// mentions returns the value for the first word of statement (including strings and comments) that is in names.
func mentions(statement string, names map[string]string) string {
	if len(names) == 0 {
		return ""
	}
	words := strings.FieldsFunc(strings.ToLower(statement), func(r rune) bool {
		return r != '_' && r != '$' && r < 0x80 && (r < '0' || r > '9') && (r < 'a' || r > 'z')
	})
	for _, w := range words {
		// The server executes /*!50000name*/.
		if value := cmp.Or(names[w], names[strings.TrimLeft(w, "0123456789")]); value != "" {
			return value
		}
	}
	return ""
}

// unsafeTablesAge is how long unsafeTables is cached.
const unsafeTablesAge = 10 * time.Second

// unsafeTables caches the non-transactional tables (such as MyISAM) and the views, triggers and routines that
// use them. Writes to them silently survive a rollback.
type unsafeTables struct {
	names atomic.Pointer[map[string]string] // lower-case name to table and engine; set by Open
	mu    sync.Mutex                        // guards read, and is held during a reload
	read  time.Time
}

// refreshUnsafeTables reloads the list if it has expired. Other branches use the old list meanwhile.
func (m *manager) refreshUnsafeTables(ctx context.Context) error {
	t, now := &m.unsafeTables, time.Now()
	if !t.mu.TryLock() {
		return nil
	}
	defer t.mu.Unlock()
	if now.Sub(t.read) < unsafeTablesAge {
		return nil
	}
	names, err := m.readUnsafeTables(ctx)
	if err == nil {
		t.names.Store(&names)
		t.read = now
	}
	return err
}

func (m *manager) readUnsafeTables(ctx context.Context) (map[string]string, error) {
	s, err := m.workSession(ctx) // the server lists only what a session has privileges for
	if err != nil {
		return nil, err
	}
	defer s.destroy()
	names, err := pairs(ctx, s.conn, "SELECT table_name, CONCAT('table ', table_schema, '.', table_name, ' has the engine ', engine) FROM information_schema.tables"+
		" WHERE table_type = 'BASE TABLE' AND engine NOT IN (SELECT engine FROM information_schema.engines WHERE transactions = 'YES' AND xa = 'YES')"+
		" AND table_schema NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema')")
	if err != nil || len(names) == 0 {
		return names, err
	}
	bodies, err := pairs(ctx, s.conn, "SELECT table_name, view_definition FROM information_schema.views WHERE table_schema NOT IN ('mysql', 'sys')"+
		" UNION ALL SELECT event_object_table, action_statement FROM information_schema.triggers"+
		" UNION ALL SELECT routine_name, COALESCE(routine_definition, '') FROM information_schema.routines WHERE routine_schema NOT IN ('mysql', 'sys')")
	for found := true; found; {
		found = false
		for name, body := range bodies {
			if table := mentions(body, names); table != "" && names[name] == "" {
				names[name], found = table, true
			}
		}
	}
	return names, err
}
