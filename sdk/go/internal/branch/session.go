package branch

import (
	"errors"
	"io"
	"net"
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// An agent ends a lock wait by terminating the branch's session, which no handler can hide. The library cannot tell that
// from a restart or a network failure, and need not: an unprepared branch has rolled back in each case, so the run may
// be retried. The caller learns the cause from the cluster. See "Lost sessions" in docs/design/libraries/branch.md.

// NoteResult takes the result of an application's statement, and whether its context ended before it did. It reports
// whether the statement has lost the session, which fails the run. NoteResult does not need the request lock.
func (b *Branch) NoteResult(err error, cancelled bool) (lost bool) {
	if cancelled || err == nil {
		b.Effects.wasCancelled.Store(cancelled)
	}
	if !b.isRetryableLoss(err) {
		return false
	}
	_ = b.Fail(wire.Conflict(wire.ConnectionLost, Final(err)))
	return true
}

// isRetryableLoss reports whether err shows that the session is gone, for another reason than the end of the run or of a
// statement's context. It applies only before a prepare or a commit is sent.
func (b *Branch) isRetryableLoss(err error) bool {
	return err != nil && isDisconnect(err) && !b.Effects.wasCancelled.Load() && !b.scope.hasEnded()
}

// isDisconnect reports whether the server or the network has closed the connection.
func isDisconnect(err error) bool {
	if state, number := codes(err); state != "" || number != 0 {
		return state != "" && state != stateProtocolViolation && sessionHasEnded(state, number)
	}
	if network, ok := errors.AsType[*net.OpError](err); ok {
		return !network.Timeout()
	}

	// go-sql-driver/mysql and pgx have errors of their own, which this module cannot import.
	text := err.Error()
	return IsBadConn(err) || errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) ||
		strings.HasSuffix(text, "invalid connection") || strings.HasSuffix(text, "conn closed")
}

// LostHold returns the failure to report for a held branch that can no longer be used.
func LostHold(cause error) *wire.Failure {
	return wire.HoldLost("hold-lost", "a service lost its hold on the transaction's earlier calls, because its database connection was closed", cause)
}
