package sqlbranch

import (
	"fmt"

	"github.com/concordat-tx/concordat/fsm"
)

// MaxRefusing replaces the option MaxBranches in a store without a Work. Its branches are refused at once, so they
// need few connections.
const MaxRefusing = 2

// WarmControlSessions is the number of control sessions that KeepWarm keeps open: one for a call about a branch, and
// one for the background loops.
const WarmControlSessions = 2

// CheckMaxConnections validates the option MaxConnections, which may be 0 for no limit.
func CheckMaxConnections(n, least int) error {
	if n != 0 && n < least {
		return &fsm.FieldError{Field: "MaxConnections", Limit: fmt.Sprint("at least ", least), Got: fmt.Sprint(n)}
	}
	return nil
}
