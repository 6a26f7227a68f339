package postgres

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"io"
	"regexp"
	"slices"
	"strconv"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/statements"
	"github.com/concordat-tx/concordat/participant/resource"
)

// pipeline sends statements in one round trip. After an error, the server skips the rest.
type pipeline struct {
	conn     *pgx.Conn
	batch    pgconn.Batch
	handlers []handler // one for each statement
	err      error     // of preparing one
	cached   bool      // it uses prepared statements, and resets the session after PREPARE TRANSACTION
}

// handler deals with the response to one statement. Both functions are optional.
type handler struct {
	read   func(*pgconn.ResultReader) error // must close the reader
	failed func(*pgconn.PgError) error      // translates an error of the server
}

// onCodes returns a handler's function that translates the given SQLSTATEs.
func onCodes(errs map[string]error) func(*pgconn.PgError) error {
	return func(e *pgconn.PgError) error { return cmp.Or(errs[e.Code], error(e)) }
}

// queue adds a statement, in its prepared form if that is not nil.
func (p *pipeline) queue(h handler, sql string, prepared *pgconn.StatementDescription, args ...[]byte) {
	if prepared != nil {
		p.batch.ExecStatement(prepared, args, nil, nil)
	} else {
		p.batch.ExecParams(sql, args, nil, nil, nil)
	}
	p.handlers = append(p.handlers, h)
}

// queueOwn adds a statement of this package. If p.cached, the session prepares it once.
func (p *pipeline) queueOwn(ctx context.Context, h handler, sql string, args ...[]byte) {
	var prepared *pgconn.StatementDescription
	if p.cached && p.err == nil {
		prepared, p.err = p.conn.Prepare(ctx, sql, sql)
	}
	p.queue(h, sql, prepared, args...)
}

// run sends the statements and returns the first error.
func (p *pipeline) run(ctx context.Context) error {
	if p.err != nil {
		return p.err
	}
	results := p.conn.PgConn().ExecBatch(ctx, &p.batch)
	for _, h := range p.handlers {
		var err error
		switch {
		case !results.NextResult():
			err = cmp.Or(results.Close(), io.ErrUnexpectedEOF)
		case h.read != nil:
			err = h.read(results.ResultReader())
		default:
			_, err = results.ResultReader().Close()
		}
		if err != nil {
			_ = results.Close() // a later error does not count
			if e, ok := errors.AsType[*pgconn.PgError](err); ok && h.failed != nil {
				return h.failed(e)
			}
			return err
		}
	}
	return results.Close()
}

// errStale means that a cached statement may be the cause of a failure.
var errStale = errors.New("drop the session's prepared statements")

// runPipelined executes all statements of a payload in one round trip, which doubles the throughput of runStepwise.
// PREPARE TRANSACTION is included if the server can check the row counts, and sent separately otherwise. In unusual
// cases it returns errStepwise.
func (x *execution) runPipelined(ctx context.Context) (resource.Vote, error) {
	list, err := statements.Parse(x.w.Payload)
	if err != nil {
		return resource.Vote{}, errStepwise // the journal is consulted first: an earlier vote must be repeated
	}
	conn := x.conn.Conn()
	defer rollback(ctx, conn)
	cached, selfChecking := x.prepareStatements(ctx, list)
	p := &pipeline{conn: conn, cached: true}
	x.queueOpening(ctx, p)
	var results statements.Results
	for i, st := range list {
		h := handler{failed: func(e *pgconn.PgError) error {
			switch {
			case selfChecking && e.Code == codeRowCount:
				return errStepwise // which finds the count for the message
			case cached[i] != nil && mayBeStale(e):
				return errStale
			}
			return &statements.Error{Index: i, Err: e}
		}}
		if !selfChecking {
			h.read = func(reader *pgconn.ResultReader) error { return readResult(reader, i, st, &results) }
		}
		p.queue(h, st.SQL, cached[i], arguments(st)...)
	}
	for _, reset := range roleResets {
		p.queueOwn(ctx, handler{}, reset)
	}
	if selfChecking {
		x.queuePrepare(ctx, p)
	}
	if selfChecking = selfChecking && p.err == nil; selfChecking {
		err = x.sendPrepare(ctx, p)
	} else {
		err = p.run(ctx)
	}
	switch {
	case err == errInUse, err == errStepwise:
		return resource.Vote{}, err
	case err == errStale, isCode(err, undefinedStatement):
		dropStatements(ctx, conn)
		return resource.Vote{}, errStepwise
	case selfChecking:
		return x.voteOnPrepare(ctx, nil, err)
	case err != nil:
		return x.s.voteOnWork(ctx, err)
	}
	result, err := results.Encode()
	if err = cmp.Or(err, x.check(result)); err != nil {
		return x.s.voteOnWork(ctx, err)
	}
	return x.prepare(ctx, &pipeline{conn: conn, cached: true}, result)
}

// queueOpening adds BEGIN and the statements that write the entry row. They fail unless the id is new.
func (x *execution) queueOpening(ctx context.Context, p *pipeline) {
	limits := x.s.timeouts(ctx)
	name := []byte(x.s.options.Name)
	id := []byte(x.w.ID)
	entry := sqlbranch.AfterCommit(resource.JournalEntry{}, x.w.Ref)
	p.queueOwn(ctx, handler{}, "BEGIN")
	p.queueOwn(ctx, claimHandler, sqlClaim, name, id, hexBytes(entry), []byte(limits.entry), []byte(limits.statement),
		[]byte(limits.idle), []byte(x.owner.SessionName(x.w.Ref)))
	p.queueOwn(ctx, allowHandler, sqlAllow, name, id, []byte(x.owner.Cluster), hexBytes(sqlbranch.EncodeAttempt(x.w.Attempt)),
		[]byte(limits.lock), []byte(x.seed))
}

var (
	// After a lock timeout, another session is executing the id or has prepared it.
	claimHandler = handler{failed: onCodes(map[string]error{lockNotAvailable: errInUse, uniqueViolation: errStepwise, codeNotNew: errStepwise})}
	allowHandler = handler{failed: onCodes(map[string]error{codeNotNew: errStepwise})}
)

// prepareStatements returns the prepared form of each statement, or nil where there is none. selfChecking
// reports that all are writes without a result that fail on the server if their row count is wrong.
func (x *execution) prepareStatements(ctx context.Context, list []statements.Statement) (cached []*pgconn.StatementDescription, selfChecking bool) {
	seen := x.conn.Conn().PgConn().CustomData()
	if len(seen) >= maxStatements {
		dropStatements(ctx, x.conn.Conn())
	}
	selfChecking = true
	for _, st := range list {
		p := x.s.statement(ctx, x.conn.Conn(), st.SQL)
		cached = append(cached, p)
		// A successful prepare shows that the text is a single valid statement.
		selfChecking = selfChecking && p != nil && len(p.Fields) == 0 && seen[st.SQL] == true
	}
	if !selfChecking {
		return cached, false
	}
	counted := slices.Clone(cached)
	for i, st := range list {
		if st.Rows != nil {
			if counted[i] = x.s.statement(ctx, x.conn.Conn(), withRowCheck(st)); counted[i] == nil {
				return cached, false
			}
		}
	}
	return counted, true
}

// isWrite reports whether sql is an INSERT, UPDATE or DELETE to which RETURNING can safely be appended: it has
// no RETURNING, semicolon, comment or dollar quote.
func isWrite(sql string) bool { return write.MatchString(sql) && !unsafeToWrap.MatchString(sql) }

var (
	write        = regexp.MustCompile(`(?i)^\s*(INSERT|UPDATE|DELETE)\s`)
	unsafeToWrap = regexp.MustCompile(`(?i);|--|/\*|\$[^0-9]|RETURNING`)
)

// withRowCheck wraps a write so that it fails with codeRowCount unless it affects st.Rows rows.
func withRowCheck(st statements.Statement) string {
	return "WITH concordat_affected AS (" + st.SQL + " RETURNING 1) SELECT CASE WHEN pg_catalog.count(*)" + sqlDiffers + strconv.FormatInt(*st.Rows, 10) +
		" THEN " + sqlFail(codeRowCount, "wrong row count") + " END FROM concordat_affected"
}

// hexBytes returns b in the text format of bytea.
func hexBytes(b []byte) []byte { return []byte(`\x` + hex.EncodeToString(b)) }
