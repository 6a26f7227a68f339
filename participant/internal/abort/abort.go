// Package abort creates the errors that make the built-in resource managers vote ABORTED.
package abort

import (
	"fmt"

	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Errorf returns a *resource.Refusal with the given reason. Applications use participant.Refuse and
// participant.Conflict instead.
func Errorf(code pb.Reason_Code, format string, args ...any) error {
	return &resource.Refusal{Code: code, Message: fmt.Sprintf(format, args...)}
}
