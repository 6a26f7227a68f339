package localtx

// A handler believes that its local commit is final, but other requests see the old rows until the global commit. So a
// read on which a write may depend first waits for the undecided branches that have changed its rows. If the wait ends
// undecided, the read goes on, but the branch must not write to that table. See docs/design/libraries/reads.md.

import (
	"database/sql"
	"reflect"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

const maxBranchShapes = 256

// branchReads is what a branch remembers of its reads, across the calls of a hold.
type branchReads struct {
	shapes []*readShape    // with the most recent last
	stale  map[string]bool // the tables whose writers were still undecided when the branch read them
}

// pendingWait is what a statement knows about its wait.
type pendingWait struct {
	shape   *readShape // nil unless the statement is a plain read that the pool has counted
	targets []sqltext.Target
	isDue   bool
	stale   []string
}

func (scope *Scope) readsWait() bool { return !scope.Serializable && !scope.NoReadWaits.Load() }

// planWait decides whether the statement waits. Only the first call for a statement has an effect.
func (s *Statement) planWait(scope *Scope, b *branch.Branch) {
	if s.wait.shape != nil || !scope.readsWait() || len(s.batch) != 1 || !s.traits.IsSinglePlainRead() {
		return
	}
	s.wait.shape, s.wait.targets, s.wait.isDue = decidingReadsOf(b.Pool).noteRead(s.traits, scope.SafeMethod)

	switch level := b.KnownIsolation(); {
	case level == "SERIALIZABLE", level == "REPEATABLE READ" && !b.Dialect.SharesSnapshot:
		s.wait.isDue = false // the read locks its rows, or the snapshot already exists
	case b.Dialect.SharesSnapshot && b.IsIndependent():
		s.wait.isDue = false // the lock could be its own run's
	}
}

// noteTables lets the pool learn from the statement, and refuses a write that may depend on a stale read.
func (s *Statement) noteTables() error {
	b := s.branch
	reads := &b.reads
	if shape := s.wait.shape; shape != nil {
		others := slices.DeleteFunc(reads.shapes, func(other *readShape) bool { return other == shape })
		reads.shapes = appendBounded(others, shape, maxBranchShapes)
	}
	if len(reads.shapes) == 0 {
		return nil
	}

	for _, target := range s.traits.Targets() {
		decidingReadsOf(b.Pool).noteWrite(reads.shapes, target)
		if reads.stale[target.Table] {
			f := wire.Conflict(wire.LockTimeout, nil)
			f.Name = "stale-read"
			f.Message = "this request has read " + target.Table + " while an earlier transaction's changes to it were undecided, and must not write to it now: run the transaction again"
			return b.Fail(f)
		}
	}
	return nil
}

// awaitWriters directly precedes the statement, and its error counts as the statement's. Only PostgreSQL can wait here.
func (s *Statement) awaitWriters() error {
	b := s.branch
	if s.wait.isDue && !b.Dialect.SharesSnapshot && !s.tx.aborted {
		wait := newReadWait(b.Pool, s.batch[0], s.traits, s.wait.targets)
		wait.Limit = b.scope.LockWait
		undecided, err := wait.AwaitWriters(s.Ctx, b.Conn)
		if err != nil {
			return err
		}
		for _, writer := range undecided {
			s.wait.stale = append(s.wait.stale, strings.ToLower(writer.Table))
		}
	}

	for _, table := range s.wait.stale {
		if b.reads.stale == nil {
			b.reads.stale = map[string]bool{}
		}
		b.reads.stale[table] = true
	}
	return nil
}

// awaitUnlocked waits in MariaDB or MySQL, while the branch's session has no transaction.
func (s *Statement) awaitUnlocked(scope *Scope, b *branch.Branch) error {
	if !s.wait.isDue {
		return nil
	}
	wait := newReadWait(b.Pool, s.batch[0], s.traits, s.wait.targets)
	wait.Limit = scope.LockWait
	isLocked := func() (bool, error) { return wait.IsLocked(s.Ctx, b.Conn, "START TRANSACTION READ ONLY", "ROLLBACK") }

	b.BeforeLockTest()
	locked, err := isLocked()
	if locked && err == nil {
		_, locked, err = wait.AwaitUnlocked(s.Ctx, b.Pool, b.Conn, isLocked)
	}
	if err != nil {
		b.NoteResult(nil, s.Ctx.Err() != nil)
		return err
	}

	s.wait.isDue = false
	switch {
	case !locked:
	case s.wait.targets == nil: // the server does not tell which table has the lock
		s.wait.stale = slices.Collect(s.traits.Names())
	default:
		for _, target := range s.wait.targets {
			s.wait.stale = append(s.wait.stale, target.Table)
		}
	}
	return nil
}

// newReadWait describes the wait for a plain read, except for its limit.
func newReadWait(p *branch.Pool, read sqltext.SQL, traits sqltext.Traits, targets []sqltext.Target) (wait branch.ReadWait) {
	if p.Syntax() == branch.MySQLSyntax {
		return branch.ReadWait{Query: traits.LockingForm(read.Text, p.LockingClause()), Args: read.Args}
	}

	for _, target := range targets {
		wait.Tables = append(wait.Tables, target.Name)
	}
	args := read.Args
	for ; len(args) > 0 && isDriverOption(args[0]); args = args[1:] {
		if reflect.TypeOf(args[0]).Name() == "QueryExecMode" { // a pooler may need it
			wait.Options = append(wait.Options, args[0])
		}
	}

	if !slices.ContainsFunc(args, isNamed) {
		wait.Query, wait.Args = traits.Subquery(read.Text), args
	} else if wait.Tables == nil { // the routine ignores the names that are not tables
		for _, name := range slices.Compact(slices.Sorted(traits.Names())) {
			wait.Tables = append(wait.Tables, `"`+name+`"`)
		}
	}
	return wait
}

func isDriverOption(arg any) bool {
	return arg != nil && strings.HasPrefix(reflect.TypeOf(arg).String(), "pgx.Query")
}

// isNamed reports whether the driver finds an argument's place by its name, or rewrites the query as pgx.NamedArgs does.
func isNamed(arg any) bool {
	if _, ok := arg.(sql.NamedArg); ok || arg == nil {
		return ok
	}
	_, rewrites := reflect.TypeOf(arg).MethodByName("RewriteQuery")
	return rewrites
}
