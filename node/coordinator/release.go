package coordinator

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// releaseTimeout is how long the leader waits for a participant to release a branch.
const releaseTimeout = time.Second

// Release asks participants to roll back the open branches of one run. It logs nothing and does not retry, because
// an open branch also ends at its idle timeout (H6). It returns the participants that did not confirm.
func (l *Leadership) Release(ctx context.Context, id, run string, receipts []interactive.Receipt) (pending []string) {
	ctx, cancel := context.WithTimeout(ctx, releaseTimeout)
	defer cancel()
	pending = make([]string, len(receipts))
	var calls sync.WaitGroup
	for i, r := range receipts {
		calls.Go(func() {
			if err := l.release(ctx, &pb.ReleaseBranchRequest{Participant: r.Participant, Id: id, Run: run, Owner: r.Owner}); err != nil {
				l.Log.Debug("open branch not released", "txn", id, "participant", r.Participant, "error", err)
				pending[i] = r.Participant
			}
		})
	}
	calls.Wait()
	return slices.DeleteFunc(pending, func(name string) bool { return name == "" })
}

func (l *Leadership) release(ctx context.Context, req *pb.ReleaseBranchRequest) error {
	if l.participant(req.GetParticipant()) == nil {
		return rpc.Errorf(rpc.ReasonParticipantUnknown, "not registered")
	}
	p := l.client(req.GetParticipant())
	select {
	case <-p.probed:
	case <-ctx.Done():
	}
	conn, err := p.connection()
	if err == nil {
		_, err = pb.NewParticipantClient(conn).Release(ctx, req)
	}
	return err
}
