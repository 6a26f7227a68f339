package branch

// This file has the SQL with which a read waits for the undecided branches that have changed its rows. Package localtx
// decides which reads wait. See docs/design/libraries/reads.md.

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
)

// A ReadWait describes the wait before one plain read.
type ReadWait struct {
	// Query is the read as a subquery in PostgreSQL, where "" waits for all writers of Tables. In MariaDB and MySQL, it
	// is the read with the Pool's LockingClause.
	Query   string
	Options []any // the driver's options, which precede the arguments
	Args    []any
	Tables  []string // nil for all tables of the read
	Limit   time.Duration
	Skipped []string // the branches not to wait for
}

// A Writer is a branch that was still undecided at the end of a wait.
type Writer struct{ Branch, Table string }

// AwaitWriters waits in PostgreSQL.
func (w ReadWait) AwaitWriters(ctx context.Context, on Querier) (undecided []Writer, _ error) {
	var with string
	parameters := "'{}'"
	n := len(w.Args)
	if n > 0 { // the server does not run this query, but infers the types of the parameters from it
		with = "WITH concordat_read AS (" + w.Query + "\n) "
		casts := make([]string, n)
		for i := range casts {
			casts[i] = fmt.Sprintf("CAST($%d AS pg_catalog.text)", i+1)
		}
		parameters = "ARRAY[" + strings.Join(casts, ", ") + "]"
	}

	var query, tables any
	if w.Query != "" {
		query = w.Query
	}
	if w.Tables != nil {
		tables = textArray(w.Tables)
	}

	// The limit differs from run to run, so as a constant it would fill the driver's statement cache.
	call := fmt.Sprintf("%sSELECT branch, table_name FROM concordat.await_writers($%d, %s, $%d, $%d, $%d)", with, n+1, parameters, n+2, n+3, n+4)
	rows, err := on.Query(ctx, call, slices.Concat(w.Options, w.Args, []any{query, tables, w.Limit.Milliseconds(), textArray(w.Skipped)})...)
	for _, row := range rows {
		undecided = append(undecided, Writer{row[0], row.last()})
	}
	return undecided, err
}

var arrayEscapes = strings.NewReplacer(`\`, `\\`, `"`, `\"`)

// textArray returns PostgreSQL's text form of an array, which every driver can bind.
func textArray(elements []string) string {
	quoted := make([]string, len(elements))
	for i, element := range elements {
		quoted[i] = `"` + arrayEscapes.Replace(element) + `"`
	}
	return "{" + strings.Join(quoted, ",") + "}"
}

// LockingClause returns the clause with which a read fails on a locked row, in a pool of MariaDB or MySQL that has had
// a branch.
func (p *Pool) LockingClause() string {
	if isMariaDB(*p.version.Load()) {
		return "LOCK IN SHARE MODE NOWAIT"
	}
	return "FOR SHARE NOWAIT"
}

// IsLocked tests a read in MariaDB or MySQL. The statement end releases the test's locks, and begin may be empty. An
// error of the read itself counts as no lock, because the application is about to get it too.
func (w ReadWait) IsLocked(ctx context.Context, on Querier, begin, end string) (bool, error) {
	if begin != "" {
		if err := on.Exec(ctx, begin); err != nil {
			return false, err
		}
	}
	_, number := codes(on.Exec(ctx, w.Query, w.Args...))

	cleanup, cancel := context.WithTimeout(context.WithoutCancel(ctx), StepTimeout)
	defer cancel()
	return number == numberLockWaitTimeout || number == numberLockNowait, on.Exec(cleanup, end)
}

const undecidedPause = 10 * time.Millisecond

// AwaitUnlocked waits in MariaDB or MySQL, after a test has found a lock. The session must have no transaction. It returns
// the last list of undecided branches, and whether the limit or ctx has ended the wait.
func (w ReadWait) AwaitUnlocked(ctx context.Context, p *Pool, on Querier, isLocked func() (bool, error)) (undecided []string, gaveUp bool, err error) {
	deadline := time.Now().Add(w.Limit)
	for {
		if undecided, err = column(on.Query(ctx, callIn(*p.database.Load(), "undecided_branches()"))); err != nil {
			return nil, false, err
		}
		if !slices.ContainsFunc(undecided, func(branch string) bool { return !slices.Contains(w.Skipped, branch) }) {
			return undecided, false, nil
		}
		if time.Until(deadline) < undecidedPause || !contexts.Sleep(ctx, undecidedPause) {
			return undecided, true, nil
		}
		if locked, err := isLocked(); err != nil || !locked {
			return undecided, false, err
		}
	}
}

// IsNotSetUp reports whether a wait has failed because Concordat's routines are missing.
func IsNotSetUp(err error) bool { return err != nil && classify(err, stepBegin).kind == kindNotSetUp }

// IsIndependent reports whether the run may have other branches in the same database.
func (b *Branch) IsIndependent() bool { return b.independent }
