package branch

import (
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// This file classifies database errors. An ordinary error, such as a constraint violation, is left for the application
// to handle. Other errors fail the whole run, even if the application ignores them. These include conflicts, such as
// deadlocks, after which the caller retries the transaction. They also include unsupported operations. The stored
// routines that Concordat installs in each database report unsupported operations with SQLSTATEs of class YC.

// The SQLSTATEs and error numbers that the library tests for itself, apart from the table in errortable.go.
const (
	stateProbe                 = "YC000" // raised on purpose, to check that the driver exposes SQLSTATEs
	stateProtocolViolation     = "08P01" // also a wrong number of parameters, which leaves the session intact
	stateNotSupported          = "0A000"
	stateReadOnly              = "25006"
	stateInFailedTransaction   = "25P02"
	stateIdleTimeout           = "25P03"
	stateInsufficientPrivilege = "42501"
	stateUndefinedObject       = "42704"

	numberLockWaitTimeout  = 1205
	numberUnknownXID       = 1397
	numberConnectionKilled = 1927
	numberServerGone       = 2006
	numberServerLost       = 2013
	numberLockNowait       = 3572
	numberIdleTimeout      = 4031
)

// codes extracts an error's SQLSTATE and, in MariaDB and MySQL, its error number. It has to try each driver's
// convention in turn, because database/sql defines no interface for error codes and this module imports no drivers.
func codes(err error) (state string, number int) {
	const codeField = 'C' // the SQLSTATE field in PostgreSQL's ErrorResponse

	for ; err != nil; err = errors.Unwrap(err) {
		switch e := err.(type) {
		case interface{ SQLState() string }: // pgx, lib/pq
			return e.SQLState(), 0
		case interface{ Get(byte) string }: // older versions of lib/pq
			return e.Get(codeField), 0
		case interface{ Field(byte) string }: // bun
			return e.Field(codeField), 0
		}
		if n, _ := fmt.Sscanf(err.Error(), "Error %d (%5s)", &number, &state); n > 0 { // go-sql-driver/mysql
			return state, number
		}
	}
	return "", 0
}

func hasState(err error, want string) bool {
	state, _ := codes(err)
	return state == want
}

// SQLState returns the SQLSTATE of a database error, or "" for an error raised by the driver itself.
func SQLState(err error) string {
	state, _ := codes(err)
	return state
}

// IsWriteInReadOnly reports whether a statement tried to write in a read-only savepoint.
func IsWriteInReadOnly(err error) bool { return hasState(err, stateReadOnly) }

// IsAborted reports whether a statement was refused because an earlier one had failed.
func IsAborted(err error) bool { return hasState(err, stateInFailedTransaction) }

// IsInvalidSQL reports whether the database rejected a statement for its syntax, or for a name that does not exist. A
// missing privilege does not count, because row-level security declines requests with that error.
func IsInvalidSQL(err error) bool {
	const syntaxErrorOrAccessRuleViolation = "42"

	state := SQLState(err)
	return strings.HasPrefix(state, syntaxErrorOrAccessRuleViolation) && state != stateInsufficientPrivilege
}

// FailureOf maps a database error to a failure of the run, or to nil for an ordinary error. It infers the database type
// from the error, so it also works with mocks and before the dialect is known.
func (b *Branch) FailureOf(err error) *wire.Failure {
	return b.failure(classify(err, stepStatement), err)
}

// failure returns the failure of the run that an error of this class causes, or nil if it causes none.
func (b *Branch) failure(c class, err error) *wire.Failure {
	switch c.kind {
	case kindConflict, kindOutdatedReceipt, kindMaintenance:
		return wire.Conflict(c.conflict, err)
	case kindExhausted:
		return wire.Exhaustion(c.name, c.message, err)
	case kindRollbackOnly:
		if c.advice != "" { // only the server's message names the cause, so it precedes the advice
			err = fmt.Errorf("%w. %s", err, c.advice)
		}
		return wire.RollbackOnly(c.name, c.message, err)
	case kindSecondCall:
		_, rest, _ := strings.Cut(err.Error(), "second call to participant ")
		participant, _, _ := strings.Cut(rest, ":")
		advice := b.scope.SecondCallAdvice
		if b.scope.InCaller { // a hold cannot help if the caller itself shares a database with a service
			advice = wire.AdviceSameDatabase
		}
		return wire.SecondCall(participant, "already contains work from this transaction, which this call could not see", advice)
	}
	return nil
}

// failsRunAtOnce reports whether an error of the library's own SQL is PostgreSQL's conflict, or a routine's refusal of
// what the application has done to the session.
func failsRunAtOnce(err error) bool {
	c := classify(err, stepStatement)
	return c.kind == kindConflict && c.number == 0 || c.kind == kindRollbackOnly && c.name != "transaction-control"
}

// explain converts an error from a step other than a statement into an error for the application, and records any
// resulting failure of the run.
func (b *Branch) explain(err error, step step) error {
	var f *wire.Failure
	if errors.As(err, &f) {
		return b.scope.Failures.Fail(f)
	}

	state, number := codes(err)
	c := classify(err, step)
	err = Final(err)
	f = b.failure(c, err)

	// A standby rejects SERIALIZABLE when the branch begins, and a read-only session cannot write the marker when the
	// branch is prepared.
	if isReadOnly := step == stepBegin && state == stateNotSupported || step == stepPrepare && state == stateReadOnly; isReadOnly && b.scope.Serializable {
		f = wire.RollbackOnly("not-serializable", "a serializable transaction prepares every branch, even one that only reads, which a read replica or a read-only session cannot do; use a "+
			"read-write pool on the primary", nil) // omit PostgreSQL's hint, which recommends a weaker level
	}

	// Record that the database is unavailable, so that the console does not attribute the rollback to the application.
	if cannotBegin := step == stepBegin && f == nil && b.scope.Ctx.Err() == nil; cannotBegin || c.kind == kindNotReady {
		b.scope.Failures.MarkUnavailable()
	}

	switch {
	case f != nil:
		return b.Fail(f)
	case b.HasEarlierCalls && sessionHasEnded(state, number):
		return b.Fail(wire.HoldLost(wire.ConnectionLost, "the branch was lost before its "+string(step), err))
	case step != stepBegin && (sessionHasEnded(state, number) || state == stateInFailedTransaction):
		return b.Fail(wire.RollbackOnly("connection-lost", "the branch was lost before its "+string(step), err))
	case c.kind == kindNotSetUp:
		return wire.Errorf(c.name, "concordat: the database is not set up for this user, or not for this release of the library; run 'concordat database setup' with --app-user (for rotating users, see docs/operate/databases.md), or restart 'concordat dev' if you use that: %w", err)
	case step == stepBegin:
		return wire.Errorf("connection-lost", "concordat: cannot begin the branch: %w", err)
	}
	return wire.Errorf("cannot-prepare", "concordat: cannot %s the branch: %w", step, err)
}

// AdviceNotify is the advice given for NOTIFY, which cannot be used in a branch.
const AdviceNotify = "have the receiver poll a table instead, as described in docs/guides/job-queues.md for job queues"

// sessionHasEnded reports whether an error came from the driver, or from a server that is closing the connection.
func sessionHasEnded(state string, number int) bool {
	const (
		connectionException  = "08"
		operatorIntervention = "57P"
	)

	return state == "" || state == stateIdleTimeout || strings.HasPrefix(state, connectionException) || strings.HasPrefix(state, operatorIntervention) ||
		slices.Contains([]int{numberConnectionKilled, numberServerGone, numberServerLost, numberIdleTimeout}, number)
}

// canFollowCommit reports whether the database may have committed despite this error. For example, if a cancellation
// arrives during the commit, PostgreSQL may notice it only afterwards, while logging the statement's duration. The
// client then receives an error for a commit that succeeded.
func canFollowCommit(state string, number int) bool {
	const (
		insufficientResources = "53"
		operatorIntervention  = "57"
		systemError           = "58"
		internalError         = "XX"
	)

	return sessionHasEnded(state, number) || slices.Contains([]string{insufficientResources, operatorIntervention, systemError, internalError}, state[:min(len(state), 2)])
}

// reportsRollback reports whether an error number confirms that the server rolled the transaction back.
func reportsRollback(number int) bool {
	const deadlock, readOnlyServer, xaRollback, xaTimeout, xaDeadlock = 1213, 1290, 1402, 1613, 1614
	return slices.Contains([]int{deadlock, readOnlyServer, xaRollback, xaTimeout, xaDeadlock}, number)
}

// IsBadConn reports whether database/sql would retry a statement after err.
func IsBadConn(err error) bool {
	return errors.Is(err, driver.ErrBadConn) || errors.Is(err, sql.ErrConnDone)
}

// Final masks bad-connection errors, so that database/sql does not retry the statement on another connection.
func Final(err error) error {
	if IsBadConn(err) {
		return errors.New(err.Error())
	}
	return err
}
