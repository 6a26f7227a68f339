package participant

import (
	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/participant/internal/server"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Refuse returns an error for work that the application does not allow, such as booking a full flight. The transaction
// aborts with the reason APPLICATION and is not retried. Its caller receives the first 512 bytes of the message.
func Refuse(format string, args ...any) error {
	return abort.Errorf(pb.Reason_APPLICATION, format, args...)
}

// Conflict returns an error for work that may succeed once another transaction has ended. The transaction is retried
// until its caller's deadline, and then aborts with the reason CONFLICT.
func Conflict(format string, args ...any) error {
	return abort.Errorf(pb.Reason_CONFLICT, format, args...)
}

// Transient marks err as temporary, such as a lost connection or a busy database. After such an error the work is
// undone and runs again, at most three times in all. Transient(nil) is nil.
func Transient(err error) error {
	if err == nil {
		return nil
	}
	return &server.TransientError{Err: err}
}

// Unavailable is Transient for a backend that accepts no requests, for example during a restart. The work runs again
// until the transaction's time is nearly spent.
func Unavailable(err error) error {
	if err == nil {
		return nil
	}
	return &server.TransientError{Err: err, Unavailable: true}
}

// IsTransient reports whether err was marked by Transient or Unavailable. If it is the error of a kind's Open, the
// database is not up yet, and a later Open may succeed.
func IsTransient(err error) bool { return server.IsTransient(err) }
