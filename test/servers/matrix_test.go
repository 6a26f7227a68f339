//go:build soak

package servers

import (
	"context"
	"database/sql"
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
)

var (
	serverName = flag.String("server", "", "the server that is first in $PATH, as test/servers/list names it")
	only       = flag.String("cases", "", "run only the cases whose TABLE/CHANGE/TIMING/DECISION matches this `pattern`")
	update     = flag.Bool("update", false, "record the server's faults in testdata")

	must = branchtest.Must
)

// The timings, at which a change meets a branch.
const (
	prepared = "prepared" // the change starts while the branch is prepared
	running  = "running"  // the change waits for the running branch, which is then prepared
	online   = "online"   // the branch writes and is prepared after the change has started
	restart  = "restart"  // the branch is prepared, the server restarts, and then the change starts
	crash    = "crash"    // the same with kill -9
)

// Every kind of table is named t and has these columns and rows, so that all cases expect the same results. The branch
// writes no row below 10, the limit of the first partition, whose lock would hide a bug.
const (
	columns    = "id INT NOT NULL, n INT, s VARCHAR(40), spare INT"
	insertRows = "INSERT INTO t (id, n, s) VALUES (1, 1, 'apple'), (11, 11, 'lemon'), (12, 12, 'mango')"
)

var (
	writes    = []string{"INSERT INTO t (id, n, s) VALUES (20, 20, 'cherry')", "UPDATE t SET n = 31, s = 'melon' WHERE id = 11", "DELETE FROM t WHERE id = 12"}
	rowsAfter = map[string][]string{
		"COMMIT":   {"1 1 apple", "11 31 melon", "20 20 cherry"},
		"ROLLBACK": {"1 1 apple", "11 11 lemon", "12 12 mango"},
	}
)

// table is a kind of table, and the changes to try on it.
type table struct {
	name    string
	create  []string
	writes  []string // of the branch; the default is the variable writes
	changes []change
}

// change is DDL, or another statement that may disturb a branch. It leaves the rows of t as they are.
type change struct {
	name string
	sql  string // statements, separated by "; "
	// thorough adds the timings online and restart, and the decision ROLLBACK.
	thorough bool
}

// server is what differs between the products. A case's id names its database or schema, and its branch.
type server interface {
	Stop() error
	Kill() error
	Restart(context.Context) error

	series() string
	tables() []table
	// connect returns a new session in the case's schema, which it creates if necessary.
	connect(id string) *session
	begin(id string) []string
	prepare(id string) []string
	decide(id, decision string) string
	drop(id string) string

	// isWaiting reports whether s waits for a lock. With forPrepared, the lock must be one that a branch keeps at its prepare.
	isWaiting(s *session, forPrepared bool) bool
	// inspect reads t without an index, and names what disagrees with those rows.
	inspect(s *session, kind table) (rows, faults []string)
}

// session is one connection, which can run statements in the background.
type session struct {
	t     *testing.T
	pool  *sql.DB
	conn  *sql.Conn
	id    string
	ended chan error // has the result of start
}

func newSession(t *testing.T, driver, dsn, selectID string) *session {
	pool, err := sql.Open(driver, dsn)
	must(t, err)
	conn, err := pool.Conn(t.Context())
	must(t, err)

	s := &session{t: t, pool: pool, conn: conn}
	s.id = s.query(selectID)[0]
	return s
}

func (s *session) close() { _ = errors.Join(s.conn.Close(), s.pool.Close()) }

func (s *session) try(statements ...string) error {
	for _, statement := range statements {
		if _, err := s.conn.ExecContext(s.t.Context(), statement); err != nil {
			return fmt.Errorf("%s: %w", statement, err)
		}
	}
	return nil
}

func (s *session) exec(statements ...string) {
	s.t.Helper()
	must(s.t, s.try(statements...))
}

func (s *session) start(statements ...string) {
	s.ended = make(chan error, 1)
	go func() { s.ended <- s.try(statements...) }()
}

// query returns the sorted rows, each with spaces between its columns. An error is returned as the only row.
func (s *session) query(text string) (lines []string) {
	rows, err := s.conn.QueryContext(s.t.Context(), text)
	if err != nil {
		return []string{err.Error()}
	}
	defer rows.Close()

	names, _ := rows.Columns() // fails only after Close
	values := make([]string, len(names))
	var targets []any
	for i := range values {
		targets = append(targets, &values[i])
	}
	for rows.Next() {
		must(s.t, rows.Scan(targets...))
		lines = append(lines, strings.Join(values, " "))
	}

	if err := rows.Err(); err != nil {
		return []string{err.Error()}
	}
	slices.Sort(lines)
	return lines
}

// scenario is one case of the matrix.
type scenario struct {
	server
	t                *testing.T
	id               string
	table            table
	change           change
	timing, decision string

	changer *session // once the change has started
}

func (c *scenario) String() string {
	return strings.Join([]string{c.table.name, c.change.name, c.timing, c.decision}, "/")
}

// awaitBlocked returns when the background statements of s have ended, or wait for a lock.
func (c *scenario) awaitBlocked(s *session, forPrepared bool) {
	eventually.True(c.t, c.String()+": the statement ends or waits", func() bool { return len(s.ended) > 0 || c.isWaiting(s, forPrepared) })
}

func (c *scenario) startChange() {
	c.changer = c.connect(c.id)
	c.changer.start(strings.Split(c.change.sql, "; ")...)
	c.awaitBlocked(c.changer, false)
}

// prepareBranch creates the table, and returns when the branch is prepared.
func (c *scenario) prepareBranch() {
	branch := c.connect(c.id)
	defer branch.close()
	branch.exec(c.table.create...)
	branch.exec(insertRows)

	work := c.table.writes
	if work == nil {
		work = writes
	}
	branch.exec(c.begin(c.id)...)

	switch c.timing {
	case online: // the branch queues behind the change, and proceeds as soon as that allows writes
		earlier := c.connect(c.id)
		defer earlier.close()
		earlier.exec("BEGIN", "DELETE FROM t WHERE FALSE")
		c.startChange()
		branch.start(work...)
		c.awaitBlocked(branch, false)

		earlier.exec("COMMIT")
		if err := <-branch.ended; err != nil {
			c.t.Fatalf("%v: %v", c, err)
		}
		c.awaitBlocked(c.changer, false)
	case running:
		branch.exec(work...)
		c.startChange()
	default:
		branch.exec(work...)
	}
	branch.exec(c.prepare(c.id)...)
}

// finish lets the change get as far as it can, applies the decision, and returns what is wrong afterwards.
func (c *scenario) finish() []string {
	if c.changer == nil {
		c.startChange()
	} else {
		c.awaitBlocked(c.changer, true)
	}
	defer c.changer.close()

	agent := c.connect("agent")
	defer agent.close()
	agent.exec(c.decide(c.id, c.decision))
	if err := <-c.changer.ended; err != nil {
		c.t.Errorf("%v tests nothing, because the change has failed: %v", c, err)
	}

	rows, faults := c.inspect(c.changer, c.table)
	if !slices.Equal(rows, rowsAfter[c.decision]) {
		faults = append(faults, "rows")
	}
	agent.exec(c.drop(c.id))
	return faults
}

func scenarios(t *testing.T, s server, timing string, selected *regexp.Regexp) (list []*scenario) {
	for _, table := range s.tables() {
		for _, change := range table.changes {
			for _, decision := range []string{"COMMIT", "ROLLBACK"} {
				c := &scenario{server: s, t: t, id: fmt.Sprint(timing, len(list)), table: table, change: change, timing: timing, decision: decision}
				isBasic := decision == "COMMIT" && timing != online && timing != restart
				if (isBasic || change.thorough) && selected.MatchString(c.String()) {
					list = append(list, c)
				}
			}
		}
	}
	return list
}

func TestMatrix(t *testing.T) {
	ramdisk.Use()
	product, series, _ := strings.Cut(*serverName, "-")
	start, ok := map[string]func(*testing.T) server{"postgresql": startPostgres, "mysql": startMySQL, "mariadb": startMariaDB}[product]
	if !ok {
		t.Fatal("name the server with -server, such as mariadb-11.8")
	}
	s := start(t)
	if s.series() != series {
		t.Fatalf("the server in $PATH has version %s, not %s", s.series(), series)
	}

	selected := regexp.MustCompile(*only)
	var found []string
	for _, timing := range []string{prepared, running, online, restart, crash} {
		list := scenarios(t, s, timing, selected)
		t.Logf("%s: %d cases", timing, len(list))

		// The cases with a restart share one.
		stop, restarts := map[string]func() error{restart: s.Stop, crash: s.Kill}[timing]
		if restarts {
			for _, c := range list {
				c.prepareBranch()
			}
			must(t, stop())
			must(t, s.Restart(t.Context()))
		}

		for _, c := range list {
			if !restarts {
				c.prepareBranch()
			}
			if faults := c.finish(); len(faults) > 0 {
				found = append(found, fmt.Sprintf("%v: %s\n", c, strings.Join(faults, ", ")))
			}
		}
	}
	slices.Sort(found)
	compareWithKnownFaults(t, found, selected)
}

// documented matches the faults that docs/design/server-bugs.md describes. Everything else is advised as safe, so not even
// -update accepts a fault there.
var documented = regexp.MustCompile(`^(` + strings.Join([]string{
	`(mariadb-10.11 partitioned|mariadb-11.8 \S+)/(optimize|optimize-partition|(rebuild|index)(-inplace)?|unique|not-null|primary-key)/`,
	`mariadb\S+ \S+/(copy-lock-none|alter-online|copy-default-mode)/`,
	`mariadb\S+ transaction-history/.*: history\n`,
	`(mariadb|mysql)\S+ fulltext/\S+/(restart|crash)/COMMIT: fulltext\n`,
	`postgresql\S+ unlogged/\S+/crash/`,
}, "|") + `)`)

func compareWithKnownFaults(t *testing.T, found []string, selected *regexp.Regexp) {
	file := "testdata/" + *serverName + ".txt"
	if *update && *only == "" {
		must(t, os.WriteFile(file, []byte(strings.Join(found, "")), 0o644))
	}
	text, err := os.ReadFile(file)
	must(t, err)
	known := slices.Collect(strings.Lines(string(text)))

	for _, fault := range found {
		if !slices.Contains(known, fault) || !documented.MatchString(*serverName+" "+fault) {
			t.Errorf("new or undocumented fault: %s", fault)
		}
	}
	for _, fault := range known {
		if name, _, _ := strings.Cut(fault, ":"); selected.MatchString(name) && !slices.Contains(found, fault) {
			t.Errorf("known fault has disappeared: %s", fault)
		}
	}
}
