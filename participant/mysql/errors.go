package mysql

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Error numbers of MariaDB and MySQL.
const (
	errTooManyConnections = 1040
	errDatabaseDenied     = 1044
	errAccessDenied       = 1045
	errNotNull            = 1048
	errNoSuchDatabase     = 1049
	errDuplicateKey       = 1062
	errNoSuchThread       = 1094
	errKillDenied         = 1095
	errTableDenied        = 1142
	errUserConnections    = 1203
	errLockTimeout        = 1205
	errDeadlock           = 1213
	errUserLimit          = 1226
	errPrivilegeDenied    = 1227
	errUnknownXID         = 1397 // XAER_NOTA
	errXARolledBack       = 1402 // XA_RBROLLBACK
	errDuplicateXID       = 1440 // XAER_DUPID
	errInvalidRole        = 1959 // MariaDB
	errStatementTimeout   = 1969 // MariaDB
	errQueryTimeout       = 3024 // MySQL
	errRoleNotGranted     = 3530 // MySQL
)

const (
	mayRetry = sqlbranch.RetryHint
	noRetry  = "a retry does not help"
	denied   = "the participant's user lacks the privilege; GRANT it only if every branch may use it"
)

// class is the reason code and advice for a database error.
type class struct {
	code   pb.Reason_Code
	advice string
}

// unavailable is the class of errors that cause a retry instead of a vote: shutdown, killed session, read-only.
var unavailable = class{}

// classes lists the errors whose SQLSTATE is not specific enough.
var classes = []struct {
	class
	numbers []uint16
}{
	{unavailable, []uint16{1053, 1077, 1079, 1152, 1158, 1159, 1160, 1161, 1290, 1836, 1927, 3169}},
	{class{pb.Reason_CONFLICT, "a lock wait timed out; " + mayRetry}, []uint16{errLockTimeout, 3572}},
	{class{pb.Reason_CONFLICT, "a deadlock; " + mayRetry}, []uint16{errDeadlock}},
	{class{pb.Reason_CONFLICT, "a row has changed since it was read; " + mayRetry}, []uint16{1020}},
	{class{pb.Reason_CONFLICT, "the database has rolled the branch back; " + mayRetry}, []uint16{1401, errXARolledBack, 1614}},
	{class{pb.Reason_CONSTRAINT, noRetry}, []uint16{1364, 3819}}, // no value for a column that is NOT NULL; MySQL: CHECK
	{class{pb.Reason_EXHAUSTED, "the disk or the table is full; free up space, then retry"}, []uint16{1021, 1114}},
	{class{pb.Reason_EXHAUSTED, "out of memory; " + mayRetry}, []uint16{1037, 1041}},
	{class{pb.Reason_EXHAUSTED, "out of sort memory; raise sort_buffer_size"}, []uint16{1038}},
	{class{pb.Reason_EXHAUSTED, "too many connections; raise max_connections or lower the agent's max-connections (Options.MaxConnections); " + mayRetry}, []uint16{errTooManyConnections, errUserConnections}},
	{class{pb.Reason_EXHAUSTED, "the lock table is full; raise innodb_buffer_pool_size"}, []uint16{1206}},
	{class{pb.Reason_EXHAUSTED, "the user's resources are used up; " + mayRetry}, []uint16{errUserLimit}},
	{class{pb.Reason_TIMEOUT, "the statement was interrupted; " + mayRetry}, []uint16{1317}},
	{class{pb.Reason_TIMEOUT, "the server's statement timeout was exceeded; " + mayRetry}, []uint16{errStatementTimeout, errQueryTimeout}},
	{class{pb.Reason_UNSUPPORTED, "this statement does not support arguments; " + noRetry}, []uint16{1295}},
	{class{pb.Reason_UNSUPPORTED, "DDL, COMMIT, ROLLBACK, BEGIN and LOCK TABLES would end the branch's transaction; " + noRetry},
		[]uint16{1399, 1400, 1422}},
	{class{pb.Reason_FAILED, denied}, []uint16{errDatabaseDenied, errTableDenied, 1143, errPrivilegeDenied, 1370}},
	{class{pb.Reason_INVALID, noRetry}, []uint16{1052, 1265, 1366, 1411}}, // an ambiguous column; not a value of the type
}

func classOf(e *mysql.MySQLError) class {
	for _, c := range classes {
		if slices.Contains(c.numbers, e.Number) {
			return c.class
		}
	}
	switch string(e.SQLState[:2]) {
	case "23", "44":
		return class{pb.Reason_CONSTRAINT, noRetry}
	case "21", "22", "42":
		return class{pb.Reason_INVALID, noRetry}
	case "0A", "25", "YC": // YC is the class of Concordat's own errors
		return class{pb.Reason_UNSUPPORTED, noRetry}
	case "45": // SIGNAL
		return class{pb.Reason_APPLICATION, noRetry}
	}
	return class{pb.Reason_FAILED, noRetry}
}

// errorNumber returns the number of a database error, or 0 for any other err.
func errorNumber(err error) uint16 {
	if e, ok := errors.AsType[*mysql.MySQLError](err); ok {
		return e.Number
	}
	return 0
}

// isDenied reports whether err says that a privilege, role or database is missing.
func isDenied(err error) bool {
	return slices.Contains([]uint16{errDatabaseDenied, errNoSuchDatabase, errTableDenied, errPrivilegeDenied, errInvalidRole, errRoleNotGranted}, errorNumber(err))
}

// isAtConnectionLimit reports whether err says that the server or the user may have no more connections.
func isAtConnectionLimit(err error) bool {
	return slices.Contains([]uint16{errTooManyConnections, errUserConnections, errUserLimit}, errorNumber(err))
}

// voteFor returns the ABORTED vote for a failed, unprepared branch, or an error if the branch should be retried.
func voteFor(ctx context.Context, err error) (resource.Vote, error) {
	abort, aborted := errors.AsType[*resource.Refusal](err)
	e, known := errors.AsType[*mysql.MySQLError](err)
	switch {
	case errors.Is(err, errAgain), participant.IsTransient(err):
		return resource.Vote{}, err
	case aborted:
		return resource.Aborted(abort.Code, abort.Message), nil
	case known && classOf(e) != unavailable:
		c := classOf(e)
		return resource.Aborted(c.code, fmt.Sprintf("%v: %s", err, c.advice)), nil
	case ctx.Err() != nil:
		return resource.Aborted(pb.Reason_TIMEOUT, fmt.Sprintf("the branch exceeded its time budget: %v; %s", err, mayRetry)), nil
	}
	return resource.Vote{}, participant.Transient(err)
}

// isTransient reports whether err is a connection or concurrency error, so that a retry may succeed.
func isTransient(err error) bool {
	if e, ok := errors.AsType[*mysql.MySQLError](err); ok {
		return classOf(e) == unavailable || isAtConnectionLimit(err) || slices.Contains([]uint16{errLockTimeout, errDeadlock, errStatementTimeout, errQueryTimeout}, e.Number)
	}
	if _, ok := errors.AsType[net.Error](err); ok || participant.IsTransient(err) {
		return true
	}
	transient := []error{driver.ErrBadConn, mysql.ErrInvalidConn, mysql.ErrBusyBuffer, io.EOF, io.ErrUnexpectedEOF, errAgain, context.DeadlineExceeded}
	return slices.ContainsFunc(transient, func(of error) bool { return errors.Is(err, of) }) ||
		err != nil && err.Error() == "bad connection" // the driver exports no value for this one
}

// wrap prefixes err with the operation and marks it as transient if isTransient.
func wrap(what string, err error) error {
	if err == nil {
		return nil
	}
	wrapped := fmt.Errorf("mysql: %s: %w", what, err)
	if isTransient(err) {
		return participant.Transient(wrapped)
	}
	return wrapped
}
