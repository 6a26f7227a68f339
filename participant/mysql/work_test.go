package mysql

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// A rejected or failed statement becomes an ABORTED vote and has no effect. test/databases has more cases.
func TestErrorsAreVotes(t *testing.T) {
	t.Parallel()
	dsn, db := newDatabase(t)
	mustExec(t, db,
		"CREATE TABLE acct (id VARCHAR(20) PRIMARY KEY, balance INT NOT NULL CHECK (balance >= 0)) ENGINE=InnoDB",
		"INSERT INTO acct VALUES ('ann', 100), ('bob', 100)",
		"CREATE TABLE child (id INT PRIMARY KEY, acct VARCHAR(20), FOREIGN KEY (acct) REFERENCES acct (id)) ENGINE=InnoDB",
		"CREATE TABLE oldlog (line TEXT) ENGINE=MyISAM",
		"CREATE VIEW oldview AS SELECT * FROM oldlog",
		"CREATE TABLE traced (id INT PRIMARY KEY) ENGINE=InnoDB",
		"CREATE TRIGGER trace AFTER INSERT ON traced FOR EACH ROW BEGIN DO 'it''s'; INSERT INTO oldlog VALUES ('x'); END",
		"CREATE PROCEDURE note() INSERT INTO oldview VALUES ('x')",
		"CREATE PROCEDURE sneaky() BEGIN INSERT INTO acct VALUES ('eve', 1); COMMIT; END")
	m := open(t, Options{DSN: dsn})
	debit := plain("UPDATE acct SET balance = balance - 1 WHERE id = 'ann'")
	for name, test := range map[string]struct {
		statement branchtest.Statement
		code      pb.Reason_Code
		wantText  string
	}{
		"check":              {plain("UPDATE acct SET balance = balance - 500 WHERE id = 'bob'"), pb.Reason_CONSTRAINT, either("4025", "3819")},
		"unique":             {plain("INSERT INTO acct VALUES ('bob', 1)"), pb.Reason_CONSTRAINT, "1062"},
		"rows":               {branchtest.Rows(1, "UPDATE acct SET balance = 1 WHERE id = 'eve'"), pb.Reason_CONDITION, "statements[1].rows: 1 expected, 0 found"},
		"too few arguments":  {plain("UPDATE acct SET balance = ? WHERE id = ?", 1), pb.Reason_INVALID, "expected 2 arguments"},
		"an injection":       {plain("SELECT '?' , ?", "'; DELETE FROM acct; -- ", 2), pb.Reason_INVALID, "expected 1 arguments"},
		"a quoted name":      {plain("SELECT `a?` , ?", 1, 2), pb.Reason_INVALID, "Unknown column 'a?'"},
		"a comment":          {plain("SELECT ? /* ? */", 1, 2), pb.Reason_INVALID, "expected 1 arguments"},
		"two statements":     {plain("SELECT 1; SELECT 2"), pb.Reason_INVALID, "1064"},
		"commit":             {plain("COMMIT"), pb.Reason_UNSUPPORTED, "leave it out"},
		"hidden commit":      {plain("/*!COMMIT*/"), pb.Reason_UNSUPPORTED, ""},
		"commit in a call":   {plain("CALL sneaky()"), pb.Reason_UNSUPPORTED, "1399"},
		"temporary table":    {plain("CREATE TEMPORARY TABLE t (k INT)"), pb.Reason_UNSUPPORTED, "change the schema before"},
		"set":                {plain("SET autocommit = 0"), pb.Reason_UNSUPPORTED, "session"},
		"the journal":        {plain("DELETE FROM `concordat_entry`"), pb.Reason_UNSUPPORTED, "journal"},
		"a user's lock":      {plain("SELECT RELEASE_ALL_LOCKS()"), pb.Reason_UNSUPPORTED, "outlive"},
		"lock tables":        {plain("LOCK TABLES acct WRITE"), pb.Reason_UNSUPPORTED, "lock rows"},
		"MyISAM":             {plain("INSERT INTO oldlog VALUES ('x')"), pb.Reason_UNSUPPORTED, "has the engine MyISAM"},
		"MyISAM in a view":   {plain("INSERT INTO `oldview` VALUES ('x')"), pb.Reason_UNSUPPORTED, "has the engine MyISAM"},
		"MyISAM by trigger":  {plain("INSERT INTO traced VALUES (1)"), pb.Reason_UNSUPPORTED, "has the engine MyISAM"},
		"MyISAM in a call":   {plain("CALL note()"), pb.Reason_UNSUPPORTED, "has the engine MyISAM"},
		"too large a result": {plain("SELECT REPEAT('x', 70000)"), pb.Reason_INVALID, "at most 65536 bytes"},
		"another's tables":   {plain("SELECT * FROM mysql.user"), pb.Reason_FAILED, "1142"},
	} {
		t.Run(name, func(t *testing.T) {
			w := next(debit, test.statement)
			mustAbort(t, m, w, test.code, test.wantText)
			mustAbort(t, m, w, test.code, test.wantText) // same vote again, so no lock is left
		})
	}
	var ann, rows int
	if err := db.QueryRow("SELECT (SELECT balance FROM acct WHERE id = 'ann'), (SELECT COUNT(*) FROM oldlog)").Scan(&ann, &rows); err != nil || ann != 100 || rows != 0 {
		t.Errorf("ann has %d, the MyISAM table %d rows, %v", ann, rows, err)
	}
	mustHold(t, m)
}

// Only the table is refused. A column, a string or a table of another database may have its name.
func TestTheNameOfAMyISAMTableIsFree(t *testing.T) {
	t.Parallel()
	dsn, db := newDatabase(t)
	otherDSN, other := newDatabase(t)
	mustExec(t, other, "CREATE TABLE orders (id INT) ENGINE=MyISAM")
	mustExec(t, mariaDB.Admin(), "GRANT INSERT ON "+databaseOf(otherDSN)+".orders TO "+databaseOf(dsn)+"@'127.0.0.1'")
	mustExec(t, db,
		"CREATE TABLE log (line TEXT) ENGINE=MyISAM",
		"CREATE TABLE orders (id INT PRIMARY KEY, log TEXT) ENGINE=InnoDB",
		"CREATE TRIGGER trimmed BEFORE INSERT ON orders FOR EACH ROW SET NEW.log = TRIM(NEW.log)",
		"CREATE VIEW notes AS SELECT id, log FROM orders")
	m := open(t, Options{DSN: dsn})

	mustAbort(t, m, next(plain("INSERT INTO "+databaseOf(otherDSN)+".orders VALUES (1)")), pb.Reason_UNSUPPORTED, "has the engine MyISAM")
	mustRun(t, m, next(plain("INSERT INTO orders (id, log) VALUES (1, ' see the ')"), plain("UPDATE notes SET log = CONCAT(log, ' log')")))

	var text string
	if err := db.QueryRow("SELECT log FROM orders").Scan(&text); err != nil || text != "see the log" {
		t.Errorf("the column has %q, %v", text, err)
	}
}

// A read-only server, as during a failover, causes a transient error instead of a vote.
func TestReadOnlyServerIsTransient(t *testing.T) {
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: count})
	mustExec(t, mariaDB.Admin(), "SET GLOBAL read_only = ON")
	_, err := m.Prepare(t.Context(), work("t", 1, "k"))
	branchtest.MustBeTransient(t, err, "read-only")
	mustExec(t, mariaDB.Admin(), "SET GLOBAL read_only = OFF")
	mustPrepare(t, m, work("t", 1, "k"))
}

func TestWithoutWork(t *testing.T) {
	dsn, _ := newDatabase(t)
	m, err := newManager(t.Context(), Options{Name: "p", DSN: dsn})
	must(t, err)
	defer m.Close()
	branchtest.Bind(t, m)
	mustAbort(t, m, next(plain("SELECT 1")), pb.Reason_UNSUPPORTED, "Options.Work")
}

func TestResultRows(t *testing.T) {
	dsn, db := newDatabase(t)
	mustExec(t, db, "CREATE TABLE v (i INT, u BIGINT UNSIGNED, z INT(5) ZEROFILL, d DECIMAL(30,10), f DOUBLE, s VARCHAR(20), b VARBINARY(20), t DATETIME(6), y YEAR, j JSON, x INT)",
		"INSERT INTO counts VALUES ('q', 1)")
	m := open(t, Options{DSN: dsn})
	insert := plain("INSERT INTO v VALUES (?, ?, 42, ?, 0.5, ?, X'00ff', '2026-11-25 21:00:00.000001', 2026, '{}', NULL)",
		-7, "18446744073709551615", "12345678901234567890.0123456789", "ä'\"<")
	const want = `{"results":[{"statement":1,"columns":["i","u","z","d","f","s","b","t","y","j","x"],"rows":[` +
		`[-7,18446744073709551615,42,"12345678901234567890.0123456789","0.5","ä'\"<",{"base64":"AP8="},"2026-11-25 21:00:00.000001",2026,"{}",null]]}]}`
	for _, query := range []branchtest.Statement{plain("SELECT * FROM v"), plain("SELECT * FROM v WHERE i = ?", -7)} {
		w := next(insert, query)
		if result := mustPrepare(t, m, w); result != want {
			t.Errorf("result %s\nwant   %s", result, want)
		}
		mustSettle(t, m.Rollback, w, done)
	}
	mustRun(t, m, next(branchtest.Rows(2, "INSERT INTO counts VALUES ('r', 1), ('s', 2)"+either(" RETURNING n", ""))))
	mustRun(t, m, next(branchtest.Rows(1, "UPDATE counts SET n = n WHERE k = 'q'")))
	mustRun(t, m, next(branchtest.Rows(1, "WITH c AS (SELECT 1 AS one) SELECT one FROM c")))
}

// A lock timeout aborts the branch even if the Work ignores it (I4).
func TestFailedStatementDoomsTheBranch(t *testing.T) {
	t.Parallel()
	dsn, db := newDatabase(t)
	mustExec(t, db, "INSERT INTO counts VALUES ('a', 0), ('b', 0)")
	careless := func(ctx context.Context, c *sql.Conn, w participant.Work) ([]byte, error) {
		_, _ = c.ExecContext(ctx, "UPDATE counts SET n = n + 1 WHERE k = 'a'")
		switch string(w.Payload) {
		case "exec":
			_, _ = c.ExecContext(ctx, "UPDATE counts SET n = n + 1 WHERE k = 'b'")
		case "stmt":
			_, _ = c.ExecContext(ctx, "UPDATE counts SET n = n + 1 WHERE k = ? AND k <> ''", "b")
		case "query":
			rows, err := c.QueryContext(ctx, "SELECT n FROM counts WHERE k IN ('a', 'b') FOR UPDATE")
			for err == nil && rows.Next() {
			}
			if err == nil {
				_ = rows.Close()
			}
		}
		return nil, nil
	}
	m := open(t, Options{DSN: dsn, Work: careless})
	blocker, err := db.BeginTx(t.Context(), nil)
	must(t, err)
	defer func() { _ = blocker.Rollback() }()
	mustExec(t, blocker, "SELECT * FROM counts WHERE k = 'b' FOR UPDATE")
	for i, how := range []string{"exec", "stmt", "query"} {
		mustAbort(t, m, work("t-"+how, uint64(i)+1, how), pb.Reason_CONFLICT, "a retry can help")
	}
	mustCount(t, db, "a", 0)
	must(t, blocker.Rollback())
	mustRun(t, m, work("t-exec", 1, "exec"))
}

// A connection is never reused, however its branch fails (I5).
func TestConnectionOfAFailedBranchIsDestroyed(t *testing.T) {
	dsn, db := newDatabase(t)
	mustExec(t, db, "INSERT INTO counts VALUES ('a', 0)")
	var thread uint64
	fail := func(ctx context.Context, c *sql.Conn, w participant.Work) ([]byte, error) {
		if err := c.QueryRowContext(ctx, "SELECT CONNECTION_ID()").Scan(&thread); err != nil {
			return nil, err
		}
		if _, err := c.ExecContext(ctx, "UPDATE counts SET n = n + 1 WHERE k = 'a'"); err != nil {
			return nil, err
		}
		switch string(w.Payload) {
		case "error":
			return nil, errors.New("the work failed")
		case "statement":
			_, err := c.ExecContext(ctx, "INSERT INTO counts VALUES ('a', 0)")
			return nil, err
		case "close":
			return nil, c.Close()
		case "rows": // open rows keep the connection busy
			_, err := c.QueryContext(ctx, "SELECT k FROM counts a JOIN (SELECT 1 UNION SELECT 2) b")
			return nil, err
		case "panic":
			panic("the work panicked")
		}
		return nil, nil
	}
	m := open(t, Options{DSN: dsn, Work: fail, MaxBranches: 1})
	seen := map[uint64]bool{}
	for i, how := range []string{"error", "statement", "close", "rows", "panic", "good", "error"} {
		w := work("t-"+how+fmt.Sprint(i), uint64(i)+1, how)
		if how == "good" {
			mustRun(t, m, w)
		} else {
			func() {
				defer func() { _ = recover() }()
				if v, _ := m.Prepare(t.Context(), w); v.Kind == pb.Vote_VOTE_PREPARED {
					t.Errorf("%s is prepared", how)
				}
			}()
		}
		if seen[thread] {
			t.Errorf("%s: connection %d was reused", how, thread)
		}
		seen[thread] = true
	}
	// No lock is left, and only the good branch was committed.
	mustExec(t, db, "UPDATE counts SET n = n + 10 WHERE k = 'a'")
	mustCount(t, db, "a", 11)
}

// leaveState changes every documented kind of session state that a branch can change.
const leaveState = `CREATE PROCEDURE leave_state() SQL SECURITY INVOKER BEGIN
	SET foreign_key_checks = 0, unique_checks = 0, sql_mode = '', time_zone = '+05:00', group_concat_max_len = 4, sql_select_limit = 1,
		lc_time_names = 'de_DE', auto_increment_increment = 7, innodb_lock_wait_timeout = 50, timestamp = 1;
	SET NAMES latin1;
	SET @customer = 'ann';
	INSERT INTO ids VALUES (NULL);
	DO GET_LOCK('left', 0);
	PREPARE left_over FROM 'SELECT 1';
	SET ROLE %s;
	%s
END`

// leaveInMariaDB changes state that MySQL does not let a branch change.
const leaveInMariaDB = `SET tx_isolation = 'READ-UNCOMMITTED';
	EXECUTE IMMEDIATE 'USE information_schema';`

// sessionState reads what leaveState changes, and every other variable of the session.
func sessionState() []branchtest.Statement {
	return []branchtest.Statement{
		plain("SELECT UPPER(variable_name), variable_value FROM " + either("information_schema", "performance_schema") + ".session_variables" +
			" WHERE variable_name NOT IN ('TIMESTAMP', 'RAND_SEED1', 'RAND_SEED2', 'PSEUDO_THREAD_ID', 'STATEMENT_ID') AND variable_name NOT LIKE '%GTID%' ORDER BY variable_name"),
		plain("SELECT @customer, LAST_INSERT_ID(), IS_USED_LOCK('left'), CURRENT_ROLE(), DATABASE(), NOW() > '2020-01-01', (SELECT COUNT(*) FROM item)"),
	}
}

// No session state leaks to a later branch, from a payload or a Work function. The DSN's settings still apply.
func TestNoSessionStateReachesAnotherBranch(t *testing.T) {
	dsn, db := newDatabase(t)
	name := databaseOf(dsn)
	role := name + "_role"
	mustExec(t, mariaDB.Admin(), "CREATE ROLE "+role, "GRANT "+role+" TO "+name+"@'127.0.0.1'")
	mustExec(t, db, "CREATE TABLE item (id INT PRIMARY KEY)", "CREATE TABLE ids (id INT AUTO_INCREMENT PRIMARY KEY)",
		fmt.Sprintf(leaveState, role, either(leaveInMariaDB, "")), "CREATE PROCEDURE execute_left_over() EXECUTE left_over")
	library := func(ctx context.Context, c *sql.Conn, w participant.Work) ([]byte, error) {
		if string(w.Payload) != "leave" {
			return Statements(ctx, c, w)
		}
		if _, err := c.PrepareContext(ctx, "SELECT ?"); err != nil {
			return nil, err
		}
		_, err := c.ExecContext(ctx, "CALL leave_state()")
		return nil, err
	}
	for form, test := range map[string]struct {
		work  Work
		leave string
	}{
		"agent":   {nil, string(branchtest.Payload(plain("CALL leave_state()"), plain("SELECT 1")))},
		"library": {library, "leave"},
	} {
		t.Run(form, func(t *testing.T) {
			m := open(t, Options{DSN: dsn + "?time_zone=%27%2B03:00%27", Work: test.work, MaxBranches: 1})
			before := mustRun(t, m, next(sessionState()...))
			mustRun(t, m, branchtest.NextRaw(test.leave))
			eventually.NoError(t, func() error { // the server frees the lock just after the connection has closed
				if session, err := m.holderOf(t.Context(), "left"); err != nil || session != 0 {
					return fmt.Errorf("session %d holds the user-level lock (%v)", session, err)
				}
				return nil
			})
			if after := mustRun(t, m, next(sessionState()...)); after != before {
				left := slices.DeleteFunc(strings.Split(after, "],["), func(row string) bool { return strings.Contains(before, row) })
				t.Errorf("session state was left: %s", left)
			}
			if !strings.Contains(before, `["TIME_ZONE","+03:00"]`) {
				t.Error("the DSN's time zone is not set")
			}
			mustAbort(t, m, next(plain("CALL execute_left_over()")), pb.Reason_FAILED, "1243")
		})
	}
}

// A connection for each branch must not use up the machine's ports.
func TestClosedConnectionsFreeTheirPorts(t *testing.T) {
	const branches = 20
	clientPort := func(ctx context.Context, conn *sql.Conn, w participant.Work) (port []byte, err error) {
		if _, err := count(ctx, conn, w); err != nil {
			return nil, err
		}
		err = conn.QueryRowContext(ctx, "SELECT SUBSTRING_INDEX(host, ':', -1) FROM information_schema.processlist WHERE id = CONNECTION_ID()").Scan(&port)
		return port, err
	}
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: clientPort})

	// Only the branches' own ports count, because other tests also connect to this server.
	var ports []string
	for i := range uint64(branches) {
		port, err := strconv.Atoi(mustRun(t, m, work(fmt.Sprint("t", i), i+1, "k")))
		if err != nil {
			t.Fatal(err)
		}
		ports = append(ports, fmt.Sprintf("%04X", port))
	}

	table, err := os.ReadFile("/proc/self/net/tcp")
	if err != nil {
		skip.IfMissing(t, skip.NeedsLinux("/proc"))
	}
	server := netip.MustParseAddrPort(mariaDB.Address())
	inTimeWait := regexp.MustCompile(fmt.Sprintf(`:(%s) \w+:%04X 06 `, strings.Join(ports, "|"), server.Port()))
	if n := len(inTimeWait.FindAll(table, -1)); n > branches/4 {
		t.Errorf("%d local ports are in TIME_WAIT after %d branches", n, branches)
	}
}

// A lock wait is limited to a quarter of the budget (P12); a statement that is merely slow is not.
func TestLockWaitIsAQuarterOfTheBudget(t *testing.T) {
	t.Parallel()
	const budget = 2 * time.Second
	dsn, db := newDatabase(t)
	mustExec(t, db, "INSERT INTO counts VALUES ('k', 0)")
	m := open(t, Options{DSN: dsn})
	mustPrepare(t, m, sqlWork("t", 1, plain("UPDATE counts SET n = n + 1 WHERE k = 'k'")))
	// Retry if a loaded machine lets the server's 1 s limit or the whole budget expire first.
	n := uint64(1)
	prepare := func(statement string, passedFirst func(resource.Vote) bool) (v resource.Vote, took time.Duration) {
		t.Helper()
		for again := true; again; again = passedFirst(v) && n < 40 {
			n++
			ctx, cancel := context.WithTimeout(t.Context(), budget)
			start := time.Now()
			var err error
			v, err = m.Prepare(ctx, sqlWork(fmt.Sprint("u", n), n, plain(statement)))
			must(t, err)
			took = time.Since(start)
			cancel()
		}
		return v, took
	}
	v, took := prepare("UPDATE counts SET n = n + 1 WHERE k = 'k'", func(v resource.Vote) bool {
		return v.Code == pb.Reason_TIMEOUT || strings.Contains(v.Message, "1205")
	})
	if v.Code != pb.Reason_CONFLICT || !strings.Contains(v.Message, "a quarter of the budget") || took < budget/8 {
		t.Errorf("voted %v %q after %s", v.Code, v.Message, took)
	}
	v, took = prepare("SELECT SLEEP(0.8)", func(v resource.Vote) bool { return v.Code == pb.Reason_TIMEOUT })
	if v.Kind != pb.Vote_VOTE_PREPARED || took < 800*time.Millisecond {
		t.Errorf("slow work without a lock voted %v %q after %s", v.Code, v.Message, took)
	}
}

// XA PREPARE keeps FOR UPDATE locks, but MariaDB releases shared locks, as docs/guides/mysql.md says.
func TestLocksOfAPreparedBranch(t *testing.T) {
	for lock, kept := range map[string]bool{"LOCK IN SHARE MODE": mariaDB.IsMySQL(), "FOR UPDATE": true} {
		dsn, db := newDatabase(t)
		mustExec(t, db, "INSERT INTO counts VALUES ('a', 1), ('b', 1)")
		free := func() bool {
			_, err := db.Exec("SELECT n FROM counts WHERE k = 'a' FOR UPDATE NOWAIT")
			if err != nil && !isLocked(err) {
				t.Fatal(err)
			}
			return err == nil
		}
		m := open(t, Options{DSN: dsn, Work: func(ctx context.Context, c *sql.Conn, _ participant.Work) ([]byte, error) {
			_, err := c.ExecContext(ctx, "SELECT n FROM counts WHERE k = 'a' "+lock)
			if free() {
				t.Errorf("%s does not lock", lock)
			}
			return nil, err
		}})
		mustPrepare(t, m, work("t", 1, "k"))
		if free() == kept {
			t.Errorf("%s: lock kept after Prepare: %v, want %v", lock, !kept, kept)
		}
	}
}

// isLocked reports whether err is the error of NOWAIT.
func isLocked(err error) bool { return errorNumber(err) == either[uint16](errLockTimeout, 3572) }

// BenchmarkBranch measures Prepare and Commit of one branch.
func BenchmarkBranch(b *testing.B) {
	dsn, _ := newDatabase(b)
	m := open(b, Options{DSN: dsn, Work: count})
	for _, clients := range []int{1, 16} {
		b.Run(fmt.Sprintf("clients=%d", clients), func(b *testing.B) {
			var n atomic.Int64
			b.SetParallelism(clients)
			b.RunParallel(func(p *testing.PB) {
				for p.Next() {
					i := n.Add(1)
					mustRun(b, m, work(fmt.Sprintf("%d-%d-%d", clients, b.N, i), uint64(i), fmt.Sprintf("k%d-%d-%d", clients, b.N, i)))
				}
			})
		})
	}
}
