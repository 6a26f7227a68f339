package participant

import (
	"fmt"

	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Refusal is an error with which application code or a resource manager rejects a branch. The branch votes ABORTED
// with this reason, also if the error is wrapped. The client receives the first 512 bytes of the message.
type Refusal struct {
	Code    pb.Reason_Code
	Message string
}

func (r *Refusal) Error() string { return r.Message }

// Reason returns Code as the type that a caller sees, such as client.ReasonConflict.
func (r *Refusal) Reason() client.Reason { return client.Reason(r.Code.String()) }

// Refuse returns a *Refusal for work that the application does not allow, such as booking a full flight. The
// transaction is not retried. Its reason is APPLICATION.
func Refuse(format string, args ...any) error { return Abort(pb.Reason_APPLICATION, format, args...) }

// Conflict returns a *Refusal for work that may succeed once another transaction has ended. The transaction is
// retried until its caller's deadline, and then fails with the reason CONFLICT.
func Conflict(format string, args ...any) error { return Abort(pb.Reason_CONFLICT, format, args...) }

// Abort returns a *Refusal with any reason. It is for resource managers; applications use Refuse and Conflict.
func Abort(code pb.Reason_Code, format string, args ...any) error {
	return &Refusal{Code: code, Message: fmt.Sprintf(format, args...)}
}
