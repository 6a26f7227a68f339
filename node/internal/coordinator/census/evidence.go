package census

import (
	"context"
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Evidence asks all databases where an id has committed (A7). waiting is the result of FindWaiting. That call must come
// first, so that a branch which commits in between is not missed by both.
func (c *Census) Evidence(ctx context.Context, id string, waiting []*pb.PreparedBranch) *pb.Evidence {
	databases := slices.DeleteFunc(c.State.Registered(), func(p *fsm.Participant) bool { return !participants.IsSQL(p) })
	markers := make([][]receipt.Branch, len(databases))
	answered := make([]bool, len(databases))
	var calls sync.WaitGroup
	for i, p := range databases {
		calls.Go(func() { markers[i], answered[i] = c.listMarkers(ctx, p, id) })
	}
	calls.Wait()

	e := &pb.Evidence{}
	for _, b := range waiting {
		application, _ := receipt.ParseBranch(b.GetApplication())
		e.Waiting = append(e.Waiting, &pb.Evidence_Branch{Participant: b.GetBranch().GetParticipant(), Run: application.Run, Name: application.Name})
	}
	for i, p := range databases {
		if !answered[i] {
			e.Unavailable = append(e.Unavailable, p.Name)
		}
		for _, b := range markers[i] {
			e.Committed = append(e.Committed, &pb.Evidence_Branch{Participant: p.Name, Run: b.Run, Name: b.Name})
		}
	}
	return e
}

// listMarkers returns the markers of an id in one database. Only an admitted server is asked: another may have lost them.
func (c *Census) listMarkers(ctx context.Context, p *fsm.Participant, id string) (_ []receipt.Branch, answered bool) {
	if !participants.Callable(p) {
		return nil, false
	}
	client := c.Clients.Get(p.Name)
	conn, err := client.Connection()
	if err != nil || client.Pending() != nil || p.Database == nil {
		return nil, false
	}

	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	resp, err := pb.NewParticipantClient(conn).ListMarkers(ctx, &pb.ListMarkersRequest{Fence: client.FenceOf(p.Database), Id: id})
	if err != nil {
		return nil, false
	}
	markers, err := c.Runs.ParseBranches("branches", p.Name, resp.GetBranches()...)
	if err != nil || slices.ContainsFunc(markers, func(b receipt.Branch) bool { return b.ID != id }) {
		return nil, false
	}
	return markers, true
}
