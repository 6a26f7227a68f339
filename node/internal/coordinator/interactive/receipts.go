package interactive

import (
	"fmt"
	"slices"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// PreparedBranch is a parsed receipt: a branch that an application has prepared.
type PreparedBranch struct {
	receipt.Branch
	ParticipantName string // Branch has only its digest
	Field           string // of the request
}

// parseReceipts parses the receipts of a run, followed by its own receipts. It returns INVALID_ARGUMENT for one that is
// malformed, repeated, or belongs to another id, run or cluster (A2).
func (rs *Runs) parseReceipts(id, run string, receipts, own []string) ([]PreparedBranch, error) {
	list := make([]PreparedBranch, 0, len(receipts)+len(own))
	for i := range cap(list) {
		name := "receipts"
		from := receipts
		if i >= len(receipts) {
			name = "own_receipts"
			from = own
			i = i - len(receipts)
		}
		field := fmt.Sprintf("%s[%d]", name, i)

		participant, b, err := receipt.Parse(field, from[i])
		switch {
		case err != nil:
			return nil, err
		case b.ID != id || b.Run != run:
			return nil, rpc.FieldErrorf(field, "a branch of "+id+":"+run, "one of %s:%s", b.ID, b.Run)
		case b.Cluster != rs.State.ClusterDigest:
			return nil, rpc.FieldErrorf(field, "a branch of cluster "+rs.State.ClusterID, "one from a database that another cluster uses as participant %s", participant)
		case slices.ContainsFunc(list, func(a PreparedBranch) bool { return a.Name == b.Name }):
			return nil, rpc.FieldErrorf(field, "each receipt once", "%q again", from[i])
		}
		list = append(list, PreparedBranch{b, participant, field})
	}
	return list, nil
}

// ParseSubmit calls parseReceipts for a Submit, in which a participant has either receipts or a payload.
func (rs *Runs) ParseSubmit(req *pb.SubmitRequest) ([]PreparedBranch, error) {
	list, err := rs.parseReceipts(req.GetId(), req.GetRun(), req.GetReceipts(), req.GetOwnReceipts())
	for _, a := range list {
		if slices.ContainsFunc(req.GetBranches(), func(b *pb.Branch) bool { return b.GetParticipant() == a.ParticipantName }) {
			return nil, rpc.FieldErrorf(a.Field, "a participant that has no payload in branches", "%q, which has one", a.ParticipantName)
		}
	}
	return list, err
}

// ParseBranches parses names that a participant reports. Each must belong to that participant and this cluster.
func (rs *Runs) ParseBranches(field, participant string, names ...string) ([]receipt.Branch, error) {
	list := make([]receipt.Branch, len(names))
	owner := receipt.Digest(participant)
	for i, name := range names {
		b, ok := receipt.ParseBranch(name)
		if !ok || b.Participant != owner || b.Cluster != rs.State.ClusterDigest {
			return nil, rpc.FieldErrorf(field, "names of application branches of participant "+participant+" in this cluster", "%.200q", name)
		}
		list[i] = b
	}
	return list, nil
}
