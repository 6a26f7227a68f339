package harness

import (
	"database/sql"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/test/support/eventually"
)

// Absent is the balance of a row that does not exist.
const Absent = -1

// Row is an account that belongs to one case.
type Row struct {
	ID       int64
	c        *C
	PoolName string
	DB       *Database
	Expected int64 // as last asserted
}

// AbsentRow returns an account that the case can insert through a pool.
func (c *C) AbsentRow(pool string) *Row {
	r := &Row{ID: 1e6 + Serial.Add(1), c: c, PoolName: pool, DB: c.A, Expected: Absent}
	if pool == "b" {
		r.DB = c.B
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.rows = append(c.rows, r)
	return r
}

// Row creates an account with a balance of 100.
func (c *C) Row(pool string) *Row {
	c.Helper()
	r := c.AbsentRow(pool)
	r.Expected = 100
	r.DB.Do(c, fmt.Sprintf("INSERT INTO accounts VALUES (%d, 100)", r.ID))
	return r
}

// Rows creates one account in each of the pools "a" and "b".
func (c *C) Rows() (a, b *Row) { return c.Row("a"), c.Row("b") }

func (r *Row) Add(n int64) Step    { return Add(r.PoolName, r.ID, n) }
func (r *Row) Insert(n int64) Step { return Insert(r.PoolName, r.ID, n) }
func (r *Row) Read() Step          { return Read(r.PoolName, r.ID) }

// Update returns the statement that adds n.
func (r *Row) Update(n int64) string {
	return fmt.Sprintf("UPDATE accounts SET balance = balance + %d WHERE id = %d", n, r.ID)
}

// Exec returns a step that adds n with raw SQL.
func (r *Row) Exec(n int64) Step { return Exec(r.PoolName, r.Update(n)) }

// Select returns the query for the balance.
func (r *Row) Select() string { return fmt.Sprint("SELECT balance FROM accounts WHERE id = ", r.ID) }

// Balance returns the committed balance.
func (r *Row) Balance() (balance int64) {
	r.c.Helper()
	err := r.DB.QueryRow(r.Select()).Scan(&balance)
	if errors.Is(err, sql.ErrNoRows) {
		return Absent
	}
	r.c.Must(err)
	return balance
}

// Is asserts the committed balance, now and at the end of the case.
func (r *Row) Is(want int64) {
	r.c.Helper()
	got := r.Balance()
	r.c.Check(got == want, "the row in pool %s has %d, want %d", r.PoolName, got, want)
	r.c.mu.Lock()
	defer r.c.mu.Unlock()
	r.Expected = want
}

// Becomes is Is once the row is unlocked.
func (r *Row) Becomes(want int64) {
	r.c.Helper()
	r.Unlocked()
	r.Is(want)
}

// Locked reports whether a transaction has locked the row. An absent row counts as unlocked.
func (r *Row) Locked() bool {
	if r.Balance() == Absent { // InnoDB would lock the gap, which other cases need
		return false
	}
	_, err := r.DB.Exec(r.Select() + " FOR UPDATE NOWAIT")
	return err != nil
}

// Unlocked waits until the row is unlocked, but not so long that a run could time out.
func (r *Row) Unlocked() {
	r.c.Helper()
	r.UnlockedWithin(*Free)
}

// UnlockedWithin waits until the row is unlocked.
func (r *Row) UnlockedWithin(limit time.Duration) {
	r.c.Helper()
	eventually.Within(r.c, limit, "the row in pool "+r.PoolName+" is unlocked", func() bool { return !r.Locked() })
}

// Hold locks the row in a transaction of the suite.
func (r *Row) Hold() (tx *sql.Tx, release func()) {
	r.c.Helper()
	tx, err := r.DB.BeginTx(r.c.Ctx, nil)
	r.c.Must(err)
	_, err = tx.Exec(r.Select() + " FOR UPDATE")
	r.c.Must(err)
	return tx, sync.OnceFunc(func() { _ = tx.Rollback() })
}

// Awaited waits until the statement Update(n) is in progress, which is how it waits for the row's lock.
func (r *Row) Awaited(n int64) {
	r.c.Helper()
	r.c.Eventually("a statement waits for the row", func() bool { return r.IsAwaited(n) })
}

func (r *Row) IsAwaited(n int64) bool { return r.DB.IsWaiting(r.c, r.Update(n)) }

// IsWaiting reports whether a statement waits for a lock. MariaDB and MySQL only tell that it is in progress.
// MySQL Connector/J precedes it with a comment if an earlier case has set the connection's client info.
func (d *Database) IsWaiting(c *C, statement string) bool {
	query := c.Dialect("SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND strpos(query, '%s') > 0 AND pid <> pg_backend_pid()",
		"SELECT id FROM information_schema.processlist WHERE info LIKE '%%%s'")
	return len(d.Column(c, fmt.Sprintf(query, statement))) > 0
}
