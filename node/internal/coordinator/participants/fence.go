package participants

import (
	"context"
	"fmt"
	"math"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Fence returns the header by which a participant rejects requests of deposed leaders (P14).
func (p *Client) Fence() *pb.Fence {
	f := &pb.Fence{
		ClusterId: p.state.ClusterID, Generation: p.state.Generation, Term: p.state.Term, Participant: p.Name,
		Floor: rpc.AttemptProto(p.state.Attempts.Floor()),
	}
	if r := p.state.Participant(p.Name); r != nil {
		f.Incarnation = r.Incarnation
		if d := r.Database; d != nil {
			f.Instance = d.Instance
			f.Epoch = d.Epoch
			f.Watermark = d.Watermark
		}
	}
	return f
}

// SettleFence returns the fence of a call that delivers decisions.
func (p *Client) SettleFence() *pb.Fence {
	// Both are read before the fence, so that they cannot exceed its floor or its watermark.
	below := p.state.Attempts.FinishedBelow()
	belowWatermark := p.database.finishedBelow.Load()
	fence := p.Fence()
	switch {
	case fence.GetInstance() == "":
		fence.FinishedBelow = rpc.AttemptProto(below)
	case belowWatermark != nil: // a database forgets only what its watermark has passed (F1)
		fence.FinishedBelow = rpc.AttemptProto(*belowWatermark)
	}
	return fence
}

// FenceOf returns a fence for the epoch of d, even if another one has begun since.
func (p *Client) FenceOf(d *fsm.Database) *pb.Fence {
	p.sent.Store(true)
	f := p.Fence()
	f.Instance = d.Instance
	f.Epoch = d.Epoch
	f.Watermark = d.Watermark
	return f
}

// bind sends an agent a fence after each probe. Applications can name their branches only when the database has the
// cluster and the generation (A1), and the agent learns which instance to use (F2).
func (p *Client) bind(ctx context.Context, conn *rpc.Conn) {
	if r := p.state.Participant(p.Name); IsSQL(r) && (r.Database == nil || r.Database.Instance != "") {
		p.sent.Store(true)
		_, _ = pb.NewParticipantClient(conn).SettleApplications(ctx, &pb.SettleApplicationsRequest{Fence: p.Fence()})
	}
}

// Uncalled reports whether the participant was registered when this leadership began, and has not been sent a fence
// since. If it nevertheless knows this term, it must have heard from another leader.
func (p *Client) Uncalled() bool { return p.createdBeforeReady && !p.sent.Load() }

// BranchRef returns the reference that identifies branch i of t.
func BranchRef(t *fsm.Txn, i int) *pb.BranchRef {
	b := &t.Branches[i]
	return &pb.BranchRef{Id: t.ID, Attempt: rpc.AttemptProto(t.Attempt), Participant: b.Participant, Digest: b.Digest[:]}
}

// MaxGenerationStep keeps a participant from exhausting the generation numbers with one false report.
const MaxGenerationStep = 1000

// SupersededError means that a participant follows a newer generation. The cluster may have been recovered without
// these nodes, so they must not start a still newer one and take the participant back.
type SupersededError struct{ Theirs, Ours uint32 }

func (e SupersededError) Error() string {
	return fmt.Sprintf("follows generation %d, and these nodes are of generation %d", e.Theirs, e.Ours)
}

// Advice proposes a recovery only for a plausible generation. Any other would use up the generation numbers.
func (e SupersededError) Advice() string {
	if e.Theirs-e.Ours > MaxGenerationStep || e.Theirs == math.MaxUint32 {
		return "no restore explains that generation, so the participant's journal is damaged or false: repair it, or revoke and remove the participant"
	}
	return fmt.Sprintf("if the cluster was recovered or restored elsewhere, stop these nodes; "+
		"if they have the newest data, stop them and run 'concordat cluster recover --generation %d' on one; "+
		"if there was no recovery or restore, revoke and remove the participant", e.Theirs+1)
}
