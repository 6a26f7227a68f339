package sqlbranch

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// CheckNewName polls this often, so that a running participant in the same database can settle its branches.
const (
	renameChecks = 10
	renamePause  = 100 * time.Millisecond
)

// CheckNewName is called before name is first used in a database. list maps the prepared branches of other
// participants to their participant's name. If a branch stays prepared for about a second, CheckNewName returns
// a transient error: the participant may have been renamed, and only its old name can settle the branch.
func CheckNewName(ctx context.Context, name string, list func() (branches map[string]string, err error)) error {
	first, err := list()
	for poll := 1; err == nil && len(first) > 0; poll++ {
		if poll == renameChecks {
			names := slices.Sorted(maps.Values(first))
			return participant.Transient(fmt.Errorf("the database has %d prepared branches of participant %q and was never used as %q: "+
				"start an agent with the name %s as well to settle them; this agent waits until then", len(first), names[0], name, names[0]))
		}
		select {
		case <-ctx.Done():
			return participant.Transient(context.Cause(ctx))
		case <-time.After(renamePause):
		}
		var now map[string]string
		now, err = list()
		maps.DeleteFunc(first, func(branch, _ string) bool { return now[branch] == "" })
	}
	return err
}

// Finding returns a FINE finding with okText if ok, and otherwise one of the given level with problem and hint.
func Finding(ok bool, level pb.Finding_Level, subject, okText, problem, hint string) *pb.Finding {
	if ok {
		level, problem, hint = pb.Finding_FINE, okText, ""
	}
	return &pb.Finding{Level: level, Subject: subject, Message: problem, Mend: hint}
}
