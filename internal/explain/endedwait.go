package explain

import (
	"cmp"
	"fmt"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// OtherRun is a run that took part in a wait for a lock. The field comments appear in docs/reference/json.md.
type OtherRun struct {
	Participant string `json:"participant,omitempty"` // The database of the lock. A client sees only those of its grant.
	ID          string `json:"id,omitempty"`          // Absent if the leader has not learned it, or the caller may not see it.
	RunKey      string `json:"run_key,omitempty"`     // As in Session.
}

func otherRunOf(other *pb.EndedWait_Other) *OtherRun {
	if other == nil {
		return nil
	}
	return &OtherRun{other.GetParticipant(), other.GetId(), runKeyText(other.GetRunKey())}
}

func (o *OtherRun) name() string {
	return cmp.Or(IfSet("transaction %s", o.ID), IfSet("the run with the key %s", o.RunKey), "another transaction")
}

// describeEndedWait adds the other runs of a deadlock, or the run that held the lock of a wait that took too long.
func (e *Explanation) describeEndedWait(wait *pb.EndedWait) {
	e.WaitedFor, e.HeldUp = otherRunOf(wait.GetHolder()), otherRunOf(wait.GetWaiter())
	holder, waiter := e.WaitedFor, e.HeldUp
	if holder == nil {
		return
	}

	at := func(o *OtherRun) string { return IfSet(" at %s", o.Participant) }
	switch {
	case holder.ID == e.ID && waiter != nil && waiter.RunKey == holder.RunKey:
		e.Summary += fmt.Sprintf(" It waited%s for a lock that another of its own branches held.", at(holder))
	case waiter == nil:
		e.Summary += fmt.Sprintf(" It waited for %s%s.", holder.name(), at(holder))
	case waiter.RunKey == holder.RunKey && holder.RunKey != "":
		e.Summary += fmt.Sprintf(" It waited%s for %s, which waited for it%s.", at(holder), holder.name(), at(waiter))
	default:
		e.Summary += fmt.Sprintf(" It waited%s for %s, while %s waited for it%s.", at(holder), holder.name(), waiter.name(), at(waiter))
	}
}
