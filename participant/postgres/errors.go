package postgres

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/statements"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// The SQLSTATEs of PostgreSQL that change what this package does next.
const (
	uniqueViolation       = "23505"
	inFailedTransaction   = "25P02"
	undefinedStatement    = "26000"
	serializationFailure  = "40001"
	insufficientPrivilege = "42501"
	undefinedGID          = "42704"
	duplicateGID          = "42710"
	tooManyConnections    = "53300"
	lockNotAvailable      = "55P03"
	queryCanceled         = "57014"
)

const retryHint = "; " + sqlbranch.RetryHint

// class describes how an SQLSTATE affects a branch.
type class struct {
	code   pb.Reason_Code // of the vote
	retry  bool           // the same work may succeed a little later
	server bool           // the server is unavailable: return an error instead of a vote
}

// classes is keyed by SQLSTATE or its two-character class. participant/mysql reports the same reasons.
var classes = map[string]class{
	"40001": {code: pb.Reason_CONFLICT, retry: true},  // serialization_failure
	"40P01": {code: pb.Reason_CONFLICT, retry: true},  // deadlock_detected
	"55P03": {code: pb.Reason_CONFLICT, retry: true},  // lock_not_available: lock_timeout
	"23":    {code: pb.Reason_CONSTRAINT},             // unique, foreign key, check, not null
	"44":    {code: pb.Reason_CONSTRAINT},             // with_check_option_violation
	"53":    {code: pb.Reason_EXHAUSTED, retry: true}, // connections, memory, disk, max_prepared_transactions
	"57014": {code: pb.Reason_TIMEOUT, retry: true},   // query_canceled: statement_timeout
	"25P03": {code: pb.Reason_TIMEOUT, retry: true},   // idle_in_transaction_session_timeout
	"0A000": {code: pb.Reason_UNSUPPORTED},
	"2D000": {code: pb.Reason_UNSUPPORTED}, // COMMIT in a function
	"25":    {code: pb.Reason_UNSUPPORTED},
	"3B":    {code: pb.Reason_UNSUPPORTED}, // savepoints
	"42710": {code: pb.Reason_FAILED},      // duplicate_object: see execution.recoverVote
	"42501": {code: pb.Reason_FAILED},      // insufficient_privilege
	"42":    {code: pb.Reason_INVALID},     // syntax, names
	"22":    {code: pb.Reason_INVALID},     // data
	"21":    {code: pb.Reason_INVALID},     // several rows where one is expected
	"54":    {code: pb.Reason_INVALID},     // program limits
	"08P01": {code: pb.Reason_INVALID},     // the number of arguments
	"P0":    {code: pb.Reason_APPLICATION}, // raised by PL/pgSQL
	"08":    {server: true},                // connection
	"57P01": {server: true},                // shutdown
	"57P02": {server: true},                // crash
	"57P03": {server: true},                // starting
	"57P04": {server: true},                // the database is dropped
	"58":    {server: true},                // input and output
	"25006": {server: true},                // a standby
}

func classOf(e *pgconn.PgError) class {
	if c, ok := classes[e.Code]; ok {
		return c
	}
	if c, ok := classes[e.Code[:min(len(e.Code), 2)]]; ok {
		return c
	}
	if e.Code >= "I" { // the SQL standard leaves these classes to applications
		return class{code: pb.Reason_APPLICATION}
	}
	return class{code: pb.Reason_FAILED}
}

// describe formats the code, message, detail and hint of e.
func describe(e *pgconn.PgError) string {
	text := e.Code + " " + e.Message
	for _, more := range []string{e.Detail, e.Hint} {
		if more != "" {
			text += " (" + more + ")"
		}
	}
	return text
}

// markTransient marks err as transient if a retry may succeed: a lost connection, a starting server, a busy id.
func (s *store) markTransient(err error) error {
	if err == nil || participant.IsTransient(err) {
		return err
	}
	switch e, isPgError := errors.AsType[*pgconn.PgError](err); {
	case isPgError:
		// 55000: another session is committing the branch, or rolling it back.
		if c := classOf(e); !c.server && !c.retry && e.Code != "55000" {
			return err
		}
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled):
	case !isConnLost(err):
		return err
	case s.control != nil && !isConnectError(err):
		s.control.Reset() // the other connections are probably broken too
	}
	return participant.Transient(err)
}

// fatal reports whether the server has ended the session.
func fatal(e *pgconn.PgError) bool {
	return e.SeverityUnlocalized == "FATAL" || e.SeverityUnlocalized == "PANIC"
}

// isConnectError reports whether err comes from an attempt to connect. It says nothing about the open connections.
func isConnectError(err error) bool {
	_, ok := errors.AsType[*pgconn.ConnectError](err)
	return ok
}

// isConnLost reports whether err means that the connection is broken.
func isConnLost(err error) bool {
	_, network := errors.AsType[net.Error](err)
	connecting := isConnectError(err)
	if e, ok := errors.AsType[*pgconn.PgError](err); ok && !network && !connecting {
		return fatal(e)
	}
	return network || connecting || errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, pgconn.ErrConnClosed)
}

// voteOnWork is like voteOn, but votes FAILED for an unknown error.
func (s *store) voteOnWork(ctx context.Context, err error) (resource.Vote, error) {
	vote, err := s.voteOn(ctx, err)
	if err != nil && !participant.IsTransient(err) {
		return resource.Aborted(pb.Reason_FAILED, err.Error()), nil
	}
	return vote, err
}

// voteOn returns the ABORTED vote for a failed, unprepared branch. Transient and unknown errors are returned.
func (s *store) voteOn(ctx context.Context, err error) (resource.Vote, error) {
	if abort, ok := errors.AsType[*resource.Refusal](err); ok {
		return resource.Aborted(abort.Code, abort.Message), nil
	}
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		c := classOf(e)
		text := describe(e)
		if c.server {
			return resource.Vote{}, participant.Transient(err)
		}
		if st, ok := errors.AsType[*statements.Error](err); ok {
			text = (&statements.Error{Index: st.Index, Err: errors.New(text)}).Error()
		}
		if c.retry {
			text += retryHint
		}
		return resource.Aborted(c.code, text), nil
	}
	if ctx.Err() != nil {
		return resource.Aborted(pb.Reason_TIMEOUT, "the branch exceeded its time budget"+retryHint), nil
	}
	if isConnLost(err) {
		if !isConnectError(err) {
			s.work.Reset()
		}
		return resource.Vote{}, participant.Transient(err)
	}
	return resource.Vote{}, err
}

// wrap prefixes err, if it is not nil, with the operation that failed.
func wrap(what string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %w", what, err)
}
