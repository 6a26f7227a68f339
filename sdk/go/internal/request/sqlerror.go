package request

import (
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"strings"
)

// The SQLSTATEs of Concordat's routines, and of PostgreSQL.
const (
	stateProbe          = "YC000"
	stateSecondCall     = "YC001"
	stateNotReady       = "YC002"
	stateBranchEnded    = "YC003"
	stateSessionLock    = "YC004"
	stateSettingChanged = "YC005"

	stateNotSupported         = "0A000"
	stateReadOnly             = "25006"
	stateInFailedTransaction  = "25P02"
	stateIdleTimeout          = "25P03"
	stateUndefinedSchema      = "3F000"
	stateSerializationFailure = "40001"
	stateDeadlock             = "40P01"
	stateUndefinedObject      = "42704"
	stateUndefinedFunction    = "42883"
	stateOutOfMemory          = "53200" // also: max_prepared_transactions is reached
	stateLockNotAvailable     = "55P03"
)

// The error numbers of MariaDB and MySQL.
const (
	numberRecordChanged    = 1020
	numberLockWaitTimeout  = 1205
	numberDeadlock         = 1213
	numberUndefinedRoutine = 1305
	numberRoutineDenied    = 1370
	numberUnknownXID       = 1397
	numberNotInXA          = 1399 // the statement would commit implicitly
	numberXATimeout        = 1613
	numberXADeadlock       = 1614
	numberConnectionKilled = 1927
	numberLockNowait       = 3572
	numberIdleTimeout      = 4031
)

// codes returns the SQLSTATE of a database's error, and its number in MariaDB and MySQL. database/sql has no interface
// for them, and this module imports no driver.
func codes(err error) (state string, number int) {
	const codeField = 'C' // of PostgreSQL's ErrorResponse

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

// sessionLockAdvice explains the refusal of a text with the trait SessionLock.
func (b *Branch) sessionLockAdvice() string {
	if b.postgres {
		return "this text takes and releases a session lock, which would end before the global commit; " +
			"send the lock and the unlock as statements of their own, or use pg_advisory_xact_lock"
	}
	return "a session lock would be released before the global commit; use a row lock (SELECT … FOR UPDATE)"
}

// failureOf returns the failure of the run that a database's error means, or nil for an ordinary error.
func (r *Request) failureOf(err error) *Failure {
	state, number := codes(err)

	switch number {
	case numberLockWaitTimeout, numberLockNowait:
		return conflict(LockTimeout, err)
	case numberDeadlock, numberXADeadlock:
		return conflict(Deadlock, err)
	case numberRecordChanged:
		return conflict(Serialization, err)
	case numberXATimeout:
		return conflict("", err)
	case numberNotInXA:
		return RollbackOnly("the statement would end the branch's transaction, as DDL does; run it with concordat.Local", err)
	}

	switch postgres := number == 0; {
	case postgres && state == stateLockNotAvailable:
		return conflict(LockTimeout, err)
	case postgres && state == stateDeadlock:
		return conflict(Deadlock, err)
	case postgres && state == stateSerializationFailure:
		return conflict(Serialization, err)
	case state == stateSecondCall:
		_, rest, _ := strings.Cut(err.Error(), "second call to participant ")
		participant, _, _ := strings.Cut(rest, ":")
		return r.secondCall(participant, "already has work of this transaction, which this call could not see")
	case state == stateBranchEnded:
		return RollbackOnly("the application has ended the branch's transaction itself; use the pool's BeginTx", err)
	case state == stateSessionLock:
		return RollbackOnly("the database refuses a session lock", err)
	case state == stateSettingChanged:
		return settingChanged(err)
	}
	return nil
}

// explain turns the error of the step "begin" or "prepare" into one for the application, and records a failure.
func (b *Branch) explain(err error, step string) error {
	var f *Failure
	if errors.As(err, &f) {
		return b.r.Fail(f)
	}

	state, number := codes(err)
	err = final(err)
	f = b.r.failureOf(err)
	if cannotBegin := step == "begin" && f == nil && b.r.ctx.Err() == nil; cannotBegin || state == stateNotReady {
		b.r.unavailable.Store(true)
	}

	switch {
	case f != nil:
		return b.fail(f)
	case b.hasEarlierCalls() && sessionHasEnded(state, number):
		return b.fail(lostConnection(err))
	case step == "prepare" && state == stateOutOfMemory:
		return b.fail(&Failure{Kind: ErrConflict, Message: "the database has no room for another prepared transaction", Cause: err})
	case step == "prepare" && state == stateNotSupported && strings.Contains(err.Error(), "NOTIFY"):
		return b.fail(RollbackOnly("a trigger or function has sent NOTIFY, which PostgreSQL cannot prepare; "+adviceNotify, err))
	case step == "prepare" && state == stateNotSupported:
		return b.fail(RollbackOnly("PostgreSQL cannot prepare a temporary table, a cursor WITH HOLD or a session lock that is still held; "+
			"release session locks before the request ends, and move the others out of the transaction", err))
	case step == "prepare" && (state == "" || state == stateInFailedTransaction):
		return b.fail(RollbackOnly("the branch was lost before it was prepared", err))
	case step == "begin" && (state == stateUndefinedSchema || state == stateUndefinedFunction),
		step == "begin" && (number == numberUndefinedRoutine || number == numberRoutineDenied):
		return fmt.Errorf("concordat: the database is not set up for this user; run 'concordat database setup' with --app-user: %w", err)
	}
	return fmt.Errorf("concordat: cannot %s the branch: %w", step, err)
}

const adviceNotify = "let the receiver poll a table instead, as docs/guides/job-queues.md shows for job queues"

// sessionHasEnded reports whether an error is the driver's, or the last words of a database that closes the connection.
func sessionHasEnded(state string, number int) bool {
	const connectionException, operatorIntervention = "08", "57P"

	return state == "" || state == stateIdleTimeout || strings.HasPrefix(state, connectionException) || strings.HasPrefix(state, operatorIntervention) ||
		number == numberConnectionKilled || number == numberIdleTimeout
}

func lostConnection(cause error) *Failure {
	return lostHold("the database connection with the work of this transaction's earlier calls was lost", cause)
}

func badConn(err error) bool {
	return errors.Is(err, driver.ErrBadConn) || errors.Is(err, sql.ErrConnDone)
}

// final hides the errors after which database/sql would repeat a statement on another connection.
func final(err error) error {
	if badConn(err) {
		return errors.New(err.Error())
	}
	return err
}
