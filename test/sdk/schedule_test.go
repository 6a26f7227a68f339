package sdk

import (
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// An executor runs the statements of one transaction, the last of which is COMMIT or ROLLBACK. After a deadlock or a
// serialization failure it rolls back, and ok is false. Any other error fails the case: a lock timeout, for example,
// would hide an anomaly without preventing it.
type executor func(statement string) (values []string, ok bool)

// localExecutor begins an ordinary transaction, without any library.
func localExecutor(c *C, level sql.IsolationLevel) executor {
	tx, err := c.A.BeginTx(c.Context(), &sql.TxOptions{Isolation: level})
	c.Must(err)

	return func(statement string) (values []string, ok bool) {
		var err error
		switch statement {
		case "COMMIT":
			err = tx.Commit()
		case "ROLLBACK":
			err = tx.Rollback()
		default:
			values, err = LastColumn(tx.Query(statement))
		}

		if err != nil {
			c.Check(isSerializationError(err), "%s: %v", statement, err)
			_ = tx.Rollback()
		}
		return values, err == nil
	}
}

func isSerializationError(err error) bool {
	var postgres *pgconn.PgError
	var innoDB *mysql.MySQLError
	return errors.As(err, &postgres) && (postgres.Code == "40001" || postgres.Code == "40P01") ||
		errors.As(err, &innoDB) && (innoDB.Number == 1020 || innoDB.Number == 1213)
}

// globalExecutor begins a transaction of the application, in which each statement is a call of the service.
func globalExecutor(c *C, service string) executor {
	// The function asks the suite for its next steps, and so delivers the results of the last.
	next := make(chan []Step)
	results := make(chan []string, 1)
	ask := c.Ask(func(_ int, soFar Report) []Step {
		results <- soFar.Results
		select {
		case steps := <-next:
			return steps
		case <-c.Context().Done():
			return []Step{Fail(500)}
		}
	})

	nodes := proxy(c, nil)
	var end Response
	c.Go(func() {
		defer close(results)
		end = c.Script(nodes.with(Holding(ask)).With("max_retries", 0)).Response
	})
	before, running := <-results
	if !running {
		c.Fatalf("the transaction has not begun: %v", end.Message)
	}

	return func(statement string) (values []string, ok bool) {
		switch {
		case statement == "COMMIT":
			next <- nil
		case statement == "ROLLBACK":
			next <- []Step{Fail(500)}
		case strings.HasPrefix(statement, "SELECT"):
			next <- []Step{Call(service, Begin("a", Query("a", statement))), ask}
		default:
			next <- []Step{Call(service, Begin("a", Exec("a", statement))), ask}
		}

		if soFar, running := <-results; running {
			values = soFar[len(before):]
			before = soFar
			return values, true
		}
		if verdict(end) == "ok" || statement == "ROLLBACK" {
			return nil, true
		}

		failure := nodes.lastReport(report).Failure
		c.Check(failure == "DEADLOCK" || failure == "SERIALIZATION_FAILURE", "%s: %s, %v", statement, failure, end.Message)
		return nil, false
	}
}

// player runs a schedule on a table of its own.
type player struct {
	c *C

	mu sync.Mutex // guards what follows
	observations
	queues map[int][]string // the unfinished statements of each transaction; the first is running
}

func (s schedule) play(c *C, begin func() executor) observations {
	table := Unique("hermitage")
	c.A.Define(c, "CREATE TABLE "+table+" (id int PRIMARY KEY, value int)", "INSERT INTO "+table+" VALUES (1, 10), (2, 20)")
	onTable := strings.NewReplacer(" test", " "+table)

	p := &player{c: c, observations: observations{reads: map[int][]string{}}, queues: map[int][]string{}}
	executors := map[int]executor{}
	for i, turn := range s.turns {
		if executors[turn.transaction] == nil {
			executors[turn.transaction] = begin()
		}

		statement := onTable.Replace(turn.sql)
		if statement != turn.sql {
			statement += fmt.Sprintf(" /* turn %d */", i) // so that the list of waiting statements tells them apart
		}
		p.enqueue(turn.transaction, statement, executors[turn.transaction])
		c.Eventually("every transaction is idle or waits for a lock", p.standsStill)
	}

	c.Eventually("every transaction has ended", func() bool { return len(p.running()) == 0 })
	p.final = strings.Join(c.A.Column(c, onTable.Replace(readAll)), " ")
	return p.observations
}

func (p *player) enqueue(transaction int, statement string, execute executor) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if slices.Contains(p.failed, transaction) {
		return
	}

	p.queues[transaction] = append(p.queues[transaction], statement)
	if wasIdle := len(p.queues[transaction]) == 1; wasIdle {
		p.c.Go(func() {
			for statement != "" {
				values, ok := execute(statement)
				statement = p.finish(transaction, values, ok)
			}
		})
	}
}

// finish records the result of a transaction's running statement. It returns the next one, or "".
func (p *player) finish(transaction int, values []string, ok bool) string {
	p.mu.Lock()
	defer p.mu.Unlock()

	statement, rest := p.queues[transaction][0], p.queues[transaction][1:]
	switch {
	case !ok:
		p.failed = append(p.failed, transaction)
		rest = nil
	case statement == "COMMIT":
		p.committed = append(p.committed, transaction)
	case strings.HasPrefix(statement, "SELECT"):
		p.reads[transaction] = append(p.reads[transaction], strings.Join(values, " "))
	}

	if len(rest) == 0 {
		delete(p.queues, transaction)
		return ""
	}
	p.queues[transaction] = rest
	return rest[0]
}

func (p *player) running() (statements []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, queue := range p.queues {
		statements = append(statements, queue[0])
	}
	return statements
}

// standsStill reports whether every running statement waits for a lock.
func (p *player) standsStill() bool {
	running := p.running()
	if len(running) == 0 {
		return true
	}
	if slices.Contains(running, "COMMIT") || slices.Contains(running, "ROLLBACK") {
		return false
	}

	waiting := lockWaits(p.c)
	return !slices.ContainsFunc(running, func(statement string) bool { return !strings.Contains(waiting, statement) })
}

// lockWaits returns a text that contains the statements which wait for a lock.
func lockWaits(c *C) string {
	if c.Engine.IsPostgres() {
		return strings.Join(c.A.Column(c, "SELECT query FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND pg_blocking_pids(pid) <> '{}'"), "\n")
	}
	if c.Engine == MySQL {
		const waiters = "performance_schema.data_lock_waits JOIN performance_schema.threads ON thread_id = requesting_thread_id"
		return strings.Join(c.A.Column(c, "SELECT processlist_info FROM "+waiters), "\n")
	}

	// MariaDB's table innodb_trx is a cache, which is not refreshed while it is read this often.
	transactions := strings.Split(c.A.Column(c, "SHOW ENGINE INNODB STATUS")[0], "\n---TRANSACTION")[1:]
	return strings.Join(slices.DeleteFunc(transactions, func(t string) bool { return !strings.Contains(t, "\nLOCK WAIT") }), "\n")
}
