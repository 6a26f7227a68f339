package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// entryWait is the lock timeout for the branch's entry. The holder is usually the same branch, already
	// prepared.
	entryWait      = 50 * time.Millisecond
	recoverTimeout = 5 * time.Second // bounds recoverVote
)

// Internal errors that select how a call continues.
var (
	errRetry    = errors.New("read the state of the id again")
	errInUse    = errors.New("the id has a prepared branch, an overlay, or an active session")
	errStepwise = errors.New("execute the branch statement by statement")
)

// Prepare executes a branch in a new transaction, prepares it and returns the vote.
func (s *store) Prepare(ctx context.Context, w participant.Work) (resource.Vote, error) {
	if err := fsm.CheckID("id", w.ID); err != nil {
		return resource.Aborted(pb.Reason_INVALID, err.Error()), nil
	}
	for range maxRounds {
		vote, err := s.limiter.Run(ctx, w, func() (resource.Vote, error) { return s.execute(ctx, w) })
		if err == errInUse {
			vote, err = s.prepareHeld(ctx, w)
		}
		if err != errRetry {
			return vote, err
		}
	}
	return resource.Vote{}, errBusy
}

// prepareHeld handles a Prepare whose id is in use. It returns errRetry if the branch should be executed.
func (s *store) prepareHeld(ctx context.Context, w participant.Work) (vote resource.Vote, err error) {
	err = s.withID(ctx, w.ID, func(conn *pgx.Conn, view sqlbranch.View) error {
		if view.NeedsFold {
			return cmp.Or(s.fold(ctx, conn, w.ID), errRetry)
		}
		id, err := s.readIdentity(ctx, conn, "")
		if err != nil {
			return err
		}
		v, overlay := view.OnPrepare(w.Ref, id.Binding.Floor)
		switch v.Step {
		case resource.Execute:
			return errRetry
		case resource.Reject:
			vote = resource.Aborted(v.Code, v.Reason)
		default:
			vote = resource.Prepared(overlay.Result)
		}
		if v.MustSave {
			return s.putOverlay(ctx, conn, overlay)
		}
		return nil
	})
	return vote, err
}

// execution is the state of a running branch.
type execution struct {
	s     *store
	w     participant.Work
	owner sqlbranch.Owner
	conn  pooledConn
	seed  string // see sqlSeal
	xid   uint64 // PostgreSQL's transaction id
	// Whether PREPARE TRANSACTION has succeeded or may have, and whether the session reset after it has.
	prepared, clean bool
}

// execute waits for a connection and runs the branch.
func (s *store) execute(ctx context.Context, w participant.Work) (resource.Vote, error) {
	conn, err := s.acquire(ctx, s.work)
	if err != nil {
		return s.voteOn(ctx, pgschema.ConnectError(err))
	}
	x := &execution{s: s, w: w, owner: s.owner(), conn: conn, seed: strconv.FormatInt(rand.Int64(), 10)}
	defer func() { s.release(conn, x.clean) }()

	stop := s.limitLockWaits(ctx, w.Ref)
	vote, err := x.run(ctx)
	if stop() {
		x.clean = false // the signal may still be on its way
		if !x.prepared {
			return resource.Aborted(pb.Reason_CONFLICT, "a lock wait timed out"+retryHint), nil
		}
	}
	return vote, err
}

func (x *execution) run(ctx context.Context) (resource.Vote, error) {
	if s := x.s; sqlbranch.SameFunc(s.options.Work, Statements) && s.configured.Load().readCommitted {
		if vote, err := x.runPipelined(ctx); err != errStepwise {
			return vote, err
		}
	}
	return x.runStepwise(ctx)
}

// runStepwise executes the branch and checks each response before it continues.
func (x *execution) runStepwise(ctx context.Context) (resource.Vote, error) {
	tx, err := x.conn.Begin(ctx)
	if err != nil {
		return x.s.voteOn(ctx, err)
	}
	defer rollback(ctx, x.conn.Conn()) // after PREPARE there is nothing to undo
	if vote, err := x.lockEntry(ctx, tx); err != nil || vote.Kind != 0 {
		return vote, err
	}
	result, err := x.callWork(ctx, tx)
	if err == nil {
		_, err = x.conn.Exec(ctx, sqlResetRole)
	}
	if err != nil {
		return x.s.voteOnWork(ctx, err)
	}
	return x.prepare(ctx, &pipeline{conn: x.conn.Conn()}, result) // not cached: the Work may have deallocated statements
}

// lockEntry locks the entry and writes its post-commit version. It returns a vote only if the branch must abort.
func (x *execution) lockEntry(ctx context.Context, tx pgx.Tx) (vote resource.Vote, err error) {
	name := x.s.options.Name
	limits := x.s.timeouts(ctx)
	var cluster string
	var entry, floor []byte
	var drainAllows, closed, overlay, readCommitted bool
	admission := func(row pgx.Row) error { return row.Scan(&cluster, &floor, &closed, &overlay, &readCommitted) }
	batch := &pgx.Batch{}
	batch.Queue(`SELECT pg_catalog.set_config('lock_timeout', $1, true), pg_catalog.set_config('statement_timeout', $2, true),
		pg_catalog.set_config('idle_in_transaction_session_timeout', $3, true), pg_catalog.set_config('application_name', $4, true)`,
		limits.entry, limits.statement, limits.idle, x.owner.SessionName(x.w.Ref))
	batch.Queue("SELECT " + pgschema.SQLShareDrainLock).QueryRow(func(row pgx.Row) error { return row.Scan(&drainAllows) })
	batch.Queue(sqlTakeEntry, name, x.w.ID, sqlbranch.AfterCommit(resource.JournalEntry{}, x.w.Ref)).
		QueryRow(func(row pgx.Row) error { return row.Scan(&entry) })
	// Read the floor under the lock: Forget deletes entries and raises the floor atomically (P8).
	batch.Queue(sqlAdmission, name, x.w.ID).QueryRow(admission)
	err = tx.SendBatch(ctx, batch).Close()
	if err == nil && !readCommitted { // the transaction's snapshot is older than the lock
		err = x.s.withControl(ctx, func(conn *pgx.Conn) error { return admission(conn.QueryRow(ctx, sqlAdmission, name, x.w.ID)) })
	}
	switch {
	case isCode(err, lockNotAvailable):
		return vote, errInUse
	case isCode(err, undefinedStatement): // a function deallocated the session's prepared statements
		dropStatements(ctx, x.conn.Conn())
		return vote, errRetry
	case isCode(err, serializationFailure): // the entry is newer than the snapshot
		return vote, errRetry
	case err != nil:
		return x.s.voteOn(ctx, err)
	case overlay:
		return vote, errInUse // a leftover overlay must be folded first (I1 of package sqlbranch)
	case !drainAllows:
		return resource.Aborted(pb.Reason_CONFLICT, sqlbranch.Draining), nil
	case closed:
		return resource.Aborted(pb.Reason_UNSUPPORTED, sqlbranch.Closed), nil
	case cluster != x.owner.Cluster:
		return vote, fmt.Errorf("the data belong to cluster %q, not to %q", cluster, x.owner.Cluster)
	}
	view, err := sqlbranch.Decode(x.w.ID, entry, nil)
	if err != nil {
		return vote, err
	}
	low, err := sqlbranch.DecodeAttempt(floor)
	if err != nil {
		return vote, err
	}
	v := view.Entry.OnPrepare(x.w.Ref, low)
	if v.Step != resource.Execute {
		return resource.Aborted(v.Code, v.Reason), nil
	}
	batch = &pgx.Batch{}
	if entry != nil {
		batch.Queue(sqlPutEntry, name, x.w.ID, sqlbranch.AfterCommit(v.Entry, x.w.Ref))
	}
	batch.Queue(sqlSetSeal, limits.lock, x.seed)
	if err := tx.SendBatch(ctx, batch).Close(); err != nil {
		return x.s.voteOn(ctx, err)
	}
	return vote, nil
}

var (
	errEnded   = abort.Errorf(pb.Reason_FAILED, "the branch ended the transaction, which only the coordinator may do")
	errJournal = abort.Errorf(pb.Reason_UNSUPPORTED, "the branch wrote to the journal (the tables in the schema concordat)")
	errIgnored = abort.Errorf(pb.Reason_FAILED, "a statement of the branch failed, and the Work function ignored the error")
	errUndone  = abort.Errorf(pb.Reason_FAILED, "the database rolled the branch back instead of preparing it")

	errUncounted = abort.Errorf(pb.Reason_UNSUPPORTED, "track_counts is off, so the agent cannot tell whether the branch wrote to the journal; "+
		"as an administrator, run ALTER SYSTEM SET track_counts = on and SELECT pg_reload_conf()")
)

// check returns an error if the work left the transaction failed or ended, or if its result is too large.
func (x *execution) check(result []byte) error {
	switch x.conn.Conn().PgConn().TxStatus() {
	case 'E':
		return errIgnored
	case 'I':
		return errEnded
	}
	if len(result) > fsm.MaxResultBytes {
		return abort.Errorf(pb.Reason_INVALID, "result: at most %d bytes, got %d", fsm.MaxResultBytes, len(result))
	}
	return nil
}

var sealFailed = onCodes(map[string]error{codeEnded: errEnded, codeJournalWrite: errJournal, codeUncounted: errUncounted})

func (x *execution) readXID(result *pgconn.ResultReader) (err error) {
	if result.NextRow() {
		x.xid, err = strconv.ParseUint(string(result.Values()[0]), 10, 64)
	}
	_, end := result.Close()
	return cmp.Or(end, err)
}

// queuePrepare adds the seal check and PREPARE TRANSACTION. Only its command tag shows that the branch is prepared, and
// thus that the vote is durable.
func (x *execution) queuePrepare(ctx context.Context, p *pipeline) {
	p.queueOwn(ctx, handler{x.readXID, sealFailed}, sqlCheckSeal, []byte(x.seed))
	p.queue(handler{read: func(result *pgconn.ResultReader) error {
		tag, err := result.Close()
		if x.prepared = err == nil && tag.String() == "PREPARE TRANSACTION"; !x.prepared {
			return cmp.Or(err, errUndone)
		}
		return nil
	}}, "PREPARE TRANSACTION "+quoteGID(x.owner, x.w.Ref), nil)
	if p.cached {
		for _, clean := range x.s.sessionSQL().cleans {
			p.queueOwn(ctx, handler{}, clean)
		}
	}
}

// prepare stores the result, sends PREPARE TRANSACTION through the empty pipeline p, and votes.
func (x *execution) prepare(ctx context.Context, p *pipeline, result []byte) (resource.Vote, error) {
	x.queuePrepare(ctx, p)
	if p.err != nil {
		return x.s.voteOnWork(ctx, p.err)
	}
	if len(result) > 0 {
		if err := x.storeResult(ctx, result); err != nil {
			return x.s.voteOn(ctx, err)
		}
	}
	return x.voteOnPrepare(ctx, result, x.sendPrepare(ctx, p))
}

// sendPrepare runs a pipeline that contains PREPARE TRANSACTION.
func (x *execution) sendPrepare(ctx context.Context, p *pipeline) error {
	return x.s.options.writeHook(func() error {
		err := p.run(ctx)
		if !x.prepared {
			return err
		}
		x.clean = p.cached && err == nil // only the session reset can have failed
		return nil
	})
}

// voteOnPrepare votes after PREPARE TRANSACTION was sent.
func (x *execution) voteOnPrepare(ctx context.Context, result []byte, err error) (resource.Vote, error) {
	e, isPgError := errors.AsType[*pgconn.PgError](err)
	_, refused := errors.AsType[*resource.Refusal](err)
	switch {
	case err == nil:
		x.s.prepared.Add(sqlbranch.Prepared{Ref: x.w.Ref, XID: x.xid})
		return resource.Prepared(result), nil
	case refused, isPgError && !fatal(e) && !x.conn.Conn().IsClosed() && e.Code != duplicateGID:
		return x.s.voteOn(ctx, err) // the database has rolled it back
	}
	return x.recoverVote(ctx, result, err)
}

// storeResult writes the result to the overlay without a sync. The following PREPARE makes it durable.
func (x *execution) storeResult(ctx context.Context, result []byte) error {
	batch := &pgx.Batch{}
	batch.Queue(sqlNoWait)
	batch.Queue(sqlNewOverlay, x.s.options.Name, x.w.ID, sqlbranch.NewOverlay(x.w.Ref, result).Encode(), result).Exec(func(tag pgconn.CommandTag) error {
		if tag.RowsAffected() == 0 {
			return errBusy // another endpoint wrote an overlay concurrently
		}
		return nil
	})
	return x.s.withControl(ctx, func(conn *pgx.Conn) error {
		return x.s.options.writeHook(func() error { return conn.SendBatch(ctx, batch).Close() })
	})
}

// recoverVote determines the vote after the response to PREPARE TRANSACTION was lost. It terminates the session,
// which may still be preparing, and then checks the list of prepared transactions.
func (x *execution) recoverVote(ctx context.Context, result []byte, cause error) (resource.Vote, error) {
	lookup, cancel := context.WithTimeout(context.WithoutCancel(ctx), recoverTimeout)
	defer cancel()
	held := false
	err := x.s.withID(lookup, x.w.ID, func(conn *pgx.Conn, _ sqlbranch.View) error {
		if err := x.s.endSessions(lookup, conn, x.w.Ref); err != nil {
			return err
		}
		list, err := x.s.list(lookup, conn)
		_, held = list[x.w.Ref]
		return err
	})
	x.prepared = held || err != nil
	switch {
	case err != nil:
		return resource.Vote{}, participant.Transient(fmt.Errorf("the result of PREPARE TRANSACTION is unknown (%w), and checking it failed: %w", cause, err))
	case held && ctx.Err() == nil:
		return resource.Prepared(result), nil
	case held:
		return resource.Vote{}, fmt.Errorf("the branch is prepared but exceeded its time budget: %w", cause)
	}
	if isCode(cause, duplicateGID) {
		// GIDs are unique per server, not per database.
		cause = abort.Errorf(pb.Reason_FAILED, "%v: another database of this server has a prepared branch of the same participant, "+
			"cluster, attempt and id; if one database is a copy of the other, rename one participant", cause)
	}
	return x.s.voteOn(ctx, cause)
}
