package request

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// Tx is a transaction of the application, which is a savepoint in a branch (L1). In PostgreSQL, a statement outside
// such transactions has one of its own.
type Tx struct {
	Request *Request
	Branch  *Branch

	parent   *Tx
	readOnly bool
	ended    bool
	erred    bool                // a statement has failed, so PostgreSQL may accept only a rollback
	writers  int                 // the length of Branch.writers at the savepoint
	named    map[string]position // the savepoints that the application has set itself, as GORM does
}

// position is the length of Branch.stack and Branch.writers at a savepoint.
type position struct{ depth, writers int }

// ErrTxAborted is the error of a Commit that had to roll back.
var ErrTxAborted = errors.New("concordat: the transaction was rolled back, because one of its statements had failed")

// Statement is a statement of the application that is in progress.
type Statement struct {
	Ctx    context.Context // also ends with the request
	Conn   Conn
	Branch *Branch
	// Rows must be set if the result is still open when the statement returns. The rows then call End.
	Rows interface {
		// Buffer reads the rest of the result into memory. End has been called when it returns.
		Buffer()
	}

	tx       *Tx
	implicit bool // tx is the statement's own
	changes  bool // it is an INSERT, UPDATE or DELETE
	cancel   func()
	err      error
	unseen   bool
}

// levels are the isolation levels, from the weakest.
var levels = []string{"READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"}

func savepoint(n int) string { return "concordat_" + strconv.Itoa(n) }

// takeTurn waits until no other statement of the request is in progress.
func (r *Request) takeTurn(ctx context.Context) error {
	select {
	case r.turn <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	err := r.Err()
	if err == nil {
		err = ctx.Err()
	}
	if err != nil {
		r.endTurn()
	}
	return err
}

// join returns a context that ends with ctx or with the request.
func (r *Request) join(ctx context.Context) (context.Context, func()) {
	if ctx.Done() == r.ctx.Done() {
		return ctx, func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(r.ctx, cancel)
	return ctx, func() { stop(); cancel() }
}

// Begin begins a transaction of the application. level is the SQL name of an isolation level, or empty. parent is nil
// unless the transaction is nested.
func (r *Request) Begin(ctx context.Context, p *Pool, parent *Tx, level string, readOnly bool) (*Tx, error) {
	if level != "" && !slices.Contains(levels, level) {
		return nil, fmt.Errorf("concordat: unsupported isolation level %s", level)
	}
	if err := r.takeTurn(ctx); err != nil {
		return nil, err
	}
	defer r.endTurn()
	if parent.over() {
		return nil, sql.ErrTxDone
	}
	ctx, cancel := r.join(ctx)
	defer cancel()
	tx := &Tx{Request: r, parent: parent, readOnly: readOnly || parent != nil && parent.readOnly}
	b, err := r.branch(ctx, p, level, tx)
	if err != nil {
		return nil, err
	}
	if level != "" {
		if err := b.allows(level); err != nil {
			return nil, err
		}
	}
	if err := b.enter(tx, false); err != nil {
		return nil, err
	}
	return tx, nil
}

// allows returns an error if the branch has a weaker isolation level.
func (b *Branch) allows(level string) error {
	if b.level == "" {
		show := "SHOW transaction_isolation"
		if !b.postgres {
			show = "SHOW SESSION VARIABLES WHERE Variable_name IN ('transaction_isolation', 'tx_isolation')"
		}
		value, err := first(b.conn.Query(b.r.ctx, show))
		if err != nil {
			return b.check(err)
		}
		b.level = strings.ToUpper(strings.ReplaceAll(value, "-", " "))
	}
	if slices.Index(levels, level) > slices.Index(levels, b.level) {
		return fmt.Errorf("concordat: the request runs at isolation level %s already; ask for %s before its first statement", b.level, level)
	}
	return nil
}

// Do calls f to run a statement of the application in the request's branch in p. tx is nil outside the application's
// transactions. The error is never driver.ErrBadConn, so database/sql does not repeat the statement.
func (r *Request) Do(ctx context.Context, p *Pool, tx *Tx, text string, f func(*Statement) error) error {
	if other := From(ctx); other != nil && other != r {
		return other.Fail(RollbackOnly("a statement of this request used a database transaction of another request", nil))
	}
	if err := r.takeTurn(ctx); err != nil {
		return err
	}
	defer r.endTurn()
	verb, _ := firstWord(text)
	switch {
	case tx.over():
		return sql.ErrTxDone
	case tx != nil && tx.readOnly && isAny(verb, "INSERT", "UPDATE", "DELETE", "REPLACE", "MERGE"):
		return fmt.Errorf("concordat: cannot run %s in a read-only transaction", verb)
	}
	s := &Statement{tx: tx, changes: isAny(verb, "INSERT", "UPDATE", "DELETE")}
	s.Ctx, s.cancel = r.join(ctx)
	if err := r.start(s, p, text); err != nil {
		s.cancel()
		return err
	}
	b := s.Branch
	b.open = s
	s.err, s.unseen = errors.New("it panicked"), true
	err := f(s)
	if s.Rows == nil {
		s.End(err, true)
		b.drain()
	}
	if badConn(err) {
		return b.check(err)
	}
	return err
}

// start makes the branch ready for a statement.
func (r *Request) start(s *Statement, p *Pool, text string) error {
	own := s.tx
	if own == nil {
		own = &Tx{Request: r}
	}
	b, err := r.branch(s.Ctx, p, "", own)
	if err != nil {
		return err
	}
	if controlsTransaction(text, b.postgres) {
		return r.Fail(RollbackOnly(fmt.Sprintf("%.60q would begin or end a transaction inside the branch, and was not sent; use the pool's BeginTx", text), nil))
	}
	if b.postgres && notifies(text) { // a branch that only notifies would count as a read, and be rolled back
		return r.Fail(RollbackOnly("PostgreSQL cannot prepare NOTIFY or LISTEN; send it in a callback of concordat.AfterCommit", nil))
	}
	if s.tx == nil && b.postgres {
		s.tx, s.implicit = own, true
	}
	verb, rest := firstWord(text)
	if isAny(verb, "ROLLBACK") && s.tx != nil && !s.implicit {
		// After an error, PostgreSQL accepts no other statement first.
		if at, ok := s.tx.named[lastWord(rest)]; ok {
			err = b.rewind(s.tx, at)
		}
	} else if err = b.enter(s.tx, true); err == nil && isAny(verb, "SAVEPOINT") && s.tx != nil {
		if s.tx.named == nil {
			s.tx.named = map[string]position{}
		}
		s.tx.named[lastWord(rest)] = position{len(b.stack), len(b.writers)}
	}
	if err != nil {
		return err
	}
	reads := plainRead(text)
	if !b.postgres && reads && !b.wrote && b.counters == nil {
		if b.counters, err = b.conn.Query(r.ctx, showCounters); err != nil {
			return b.check(err)
		}
	}
	if !reads {
		b.wrote = true
		if len(b.stack) > 0 {
			b.writers = append(b.writers, s.tx)
		}
	}
	s.Branch, s.Conn = b, b.conn
	return nil
}

// enter releases the savepoints that have ended, shortens the lock timeout if a statement follows (L5), and gives tx a
// savepoint if it has none.
func (b *Branch) enter(tx *Tx, statement bool) error {
	var statements []string
	ended := len(b.stack) + 1
	if b.postgres && b.savepoints >= ended { // in MariaDB and MySQL, the next savepoint of that name replaces it
		statements = append(statements, "RELEASE SAVEPOINT "+savepoint(ended))
	}
	b.r.mu.Lock()
	shorten := statement && b.wait >= longWait && !b.shortened && b.r.uses > 1
	b.r.mu.Unlock()
	if shorten {
		call := "CALL concordat_"
		if b.postgres {
			call = "CALL concordat."
		}
		statements = append(statements, call+"limit_lock_wait("+millis(b.r.shortWait())+")")
	}
	missing := tx != nil && !slices.Contains(b.stack, tx)
	if missing {
		statements = append(statements, "SAVEPOINT "+savepoint(len(b.stack)+1))
	}
	if err := b.exec(b.r.ctx, statements...); err != nil {
		return b.check(err)
	}
	b.savepoints = len(b.stack)
	b.shortened = b.shortened || shorten
	if missing {
		b.push(tx)
	}
	return nil
}

func (b *Branch) push(tx *Tx) {
	tx.Branch, tx.writers = b, len(b.writers)
	b.stack = append(b.stack, tx)
	b.savepoints = len(b.stack)
}

// check handles the error of a step between the application's statements. The branch is lost, unless PostgreSQL only
// waits for the application to roll back its transaction.
func (b *Branch) check(err error) error {
	if state, _ := codes(err); state == "25P02" {
		return err
	}
	if b.lost == nil {
		b.lost = RollbackOnly("the branch was lost with its connection or its transaction", final(err))
	}
	return b.lost
}

// End records how a statement has ended. seen is false for an error that the application may not notice. End needs no
// turn, so rows can be read while another statement waits.
func (s *Statement) End(err error, seen bool) {
	s.err, s.unseen = err, err != nil && !seen
	if isConflict(codes(err)) {
		_ = s.Branch.r.Fail(conflict(final(err)))
	}
	s.cancel()
}

// closeRows frees the connection of an open result, and returns the statement that was in progress, or nil.
func (b *Branch) closeRows() *Statement {
	s := b.open
	b.open = nil
	if s != nil && s.Rows != nil {
		s.Rows.Buffer()
	}
	return s
}

// drain completes the last statement.
func (b *Branch) drain() {
	s := b.closeRows()
	b.changed = b.changed || s != nil && s.changes && s.err == nil
	switch {
	case s == nil:
	case s.unseen:
		b.lost = RollbackOnly("a statement failed while its result was closed or set aside, so the application may not have seen it", final(s.err))
	case s.err == nil && s.implicit:
		b.keep(s.tx)
	case s.err == nil:
	case s.implicit:
		_ = b.undo(s.tx)
	case s.tx != nil:
		s.tx.erred = true
	}
	if s == nil || s.err == nil || s.unseen {
		return
	}
	// Most drivers close the connection to interrupt a statement. Find out now, while the cause is known.
	if errors.Is(s.err, context.DeadlineExceeded) || errors.Is(s.err, context.Canceled) {
		if b.lost != nil || b.r.ctx.Err() == nil && b.broken() {
			b.lost = RollbackOnly("the context of a statement ended, and the driver closed the connection of the branch", s.err)
		}
	}
}

func (b *Branch) broken() bool {
	err := b.exec(b.r.ctx, "SELECT 1")
	state, _ := codes(err)
	return err != nil && state != "25P02"
}

// Between calls f with the connection while it is idle, unless the request accepts no more work.
func (b *Branch) Between(f func(Conn) error) error {
	if err := b.r.takeTurn(context.Background()); err != nil {
		return err
	}
	defer b.r.endTurn()
	b.drain()
	return final(f(b.conn))
}

// over reports whether tx or a transaction around it has ended.
func (tx *Tx) over() bool { return tx != nil && (tx.ended || tx.parent.over()) }

// within reports whether tx is outer, or nested in it.
func (tx *Tx) within(outer *Tx) bool { return tx != nil && (tx == outer || tx.parent.within(outer)) }

// End commits or rolls back the transaction. A rollback succeeds if the whole branch is rolled back anyway.
func (tx *Tx) End(commit bool) error {
	r := tx.Request
	err := r.takeTurn(context.Background())
	if err == nil {
		defer r.endTurn()
		if tx.over() {
			return sql.ErrTxDone
		}
		var b *Branch
		if b, err = r.branch(r.ctx, tx.Branch.pool, "", nil); err == nil {
			return b.end(tx, commit)
		}
	}
	if commit {
		return err
	}
	return nil
}

func (b *Branch) end(tx *Tx, commit bool) error {
	if !commit {
		return b.undo(tx)
	}
	if b.postgres && slices.ContainsFunc(b.stack, func(t *Tx) bool { return t.erred && t.within(tx) }) {
		if err := b.exec(b.r.ctx, "SELECT 1"); err != nil {
			if err := b.undo(tx); err != nil {
				return err
			}
			return ErrTxAborted
		}
	}
	b.keep(tx)
	return nil
}

// keep ends tx. Its savepoint is released before the next statement.
func (b *Branch) keep(tx *Tx) {
	tx.ended = true
	for len(b.stack) > 0 && b.stack[len(b.stack)-1].over() {
		b.stack = b.stack[:len(b.stack)-1]
	}
	if len(b.stack) == 0 {
		b.writers = b.writers[:0]
	}
}

// rewind forgets what a rollback of tx to a savepoint undoes. Later transactions, which have only read, get a new
// savepoint when they go on.
func (b *Branch) rewind(tx *Tx, to position) error {
	depth, writers := min(to.depth, len(b.stack)), min(to.writers, len(b.writers))
	if slices.ContainsFunc(b.writers[writers:], func(w *Tx) bool { return !w.within(tx) }) {
		return b.r.Fail(RollbackOnly("the rollback of a database transaction would undo a statement that ran outside it; "+
			"end a transaction before you write through the pool or another transaction", nil))
	}
	b.stack, b.savepoints, b.writers = b.stack[:depth], depth, b.writers[:writers]
	b.shortened = b.shortened && !b.postgres // the rollback restores the lock timeout
	return nil
}

// undo ends tx, and rolls back to its savepoint.
func (b *Branch) undo(tx *Tx) error {
	defer b.keep(tx)
	i := slices.Index(b.stack, tx)
	if i < 0 || b.r.Failure() != nil {
		return nil
	}
	if err := b.rewind(tx, position{i + 1, tx.writers}); err != nil {
		return err
	}
	if err := b.exec(b.r.ctx, "ROLLBACK TO SAVEPOINT "+savepoint(i+1)); err != nil {
		return b.check(err)
	}
	return nil
}

// endWork completes the last statement, and rolls back the transactions that the application has left open. If one of
// them has written, the request fails: its work must not be lost without notice.
func (b *Branch) endWork() {
	if b.state != running || b.r.ctx.Err() != nil {
		return
	}
	b.drain()
	for len(b.stack) > 0 && b.lost == nil {
		tx := b.stack[len(b.stack)-1]
		if b.r.Failure() == nil && slices.ContainsFunc(b.writers, func(w *Tx) bool { return w.within(tx) }) { // a conflict must stay one
			_ = b.r.Fail(RollbackOnly("a database transaction was still open when the request ended, so its work would be lost; "+
				"commit it or roll it back before the handler or the transaction function returns", nil))
		}
		_ = b.undo(tx)
	}
}

// Holds reports whether the request has a connection of p.
func (r *Request) Holds(ctx context.Context, p *Pool) bool {
	if r.takeTurn(ctx) != nil {
		return false
	}
	defer r.endTurn()
	return r.find(p) != nil
}
