package dbwatch

import (
	"context"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file keeps the cluster away from a server that was recovered to a restore point (S7 of docs/design/pause.md).

// clearAbandonedStamp removes a stamp that a failed restore point has left on the admitted instance. Otherwise the next
// failover would need an operator.
func (w *watcher) clearAbandonedStamp(ctx context.Context, found *sighting) error {
	d := w.State.Database(w.name)
	if found.GetStamp() == "" || d == nil || !d.Admitted() || w.CurrentStamp() == found.GetStamp() {
		return nil
	}

	err := w.client.CallAgent(ctx, found.agents[0], w.timeouts.admit.timeout.Get(admitTimeout), func(ctx context.Context, agent pb.ParticipantClient) error {
		_, err := agent.Stamp(ctx, &pb.StampRequest{Fence: w.client.FenceOf(d), Step: pb.StampRequest_CLEAR, Stamp: found.GetStamp()})
		return err
	})
	if err == nil {
		w.Clients.LogAbout(w.name, hclog.Info, "removed the stamp of a restore point that was not completed", "instance", found.GetName())
	}
	return err
}

// mayBeAtPoint reports whether the instance has a stamp, and would need a new epoch. It may have been recovered to that
// restore point. The check would then commit its prepared branches, whose other branches are gone (S7).
func (s *sighting) mayBeAtPoint(d *fsm.Database) bool {
	if s.GetName() == d.Instance {
		return s.GetStamp() != "" && s.contradicts(d)
	}
	return s.GetStamp() != "" && !s.GetAdmitted()
}
