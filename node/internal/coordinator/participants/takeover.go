package participants

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// The first round of probes and the first survey cost a TLS handshake, a write and a login for each database and node. If
// a new leader did all that at once, the waiting transactions would queue behind it. So the leader begins with only the
// agent in its own node, and defers the rest unless something is wrong. See "A new leader" in docs/design/failover.md.

const (
	// resumeTime is how long the first round of probes is deferred.
	resumeTime = 500 * time.Millisecond
	// An idle database waits longer, by a random time of up to spreadEach for each participant, and at most maxSpread.
	spreadEach = 100 * time.Millisecond
	maxSpread  = 4 * time.Second
)

// takeOver returns when the periodic probes and the watcher should start.
func (p *Client) takeOver(ctx context.Context) {
	defer close(p.tookOver)
	if !p.createdBeforeReady || !p.useLocalAgent(ctx) {
		return
	}

	if retry.Sleep(p.deferral, resumeTime) == nil && !p.Busy() {
		spread := min(time.Duration(1+len(p.state.Registered()))*spreadEach, maxSpread)
		_ = retry.Sleep(p.deferral, rand.N(spread))
	}
	p.ProbeAll(ctx, true) // a survey asks only the endpoints that have passed a probe
}

// useLocalAgent makes the agent in this node the endpoint in use, provided that neither the log nor that agent shows a
// problem. Unlike a probe, it causes no write: the agent stores the new term when it gets its first call.
func (p *Client) useLocalAgent(ctx context.Context) bool {
	p.Refresh()
	endpoints := p.Endpoints()
	local := slices.IndexFunc(endpoints, func(e Endpoint) bool {
		node, _ := rpc.SplitEndpoint(e.Address)
		return e.InNode() && node == p.state.Replica.LeaderID()
	})
	hasSeparateAgent := slices.ContainsFunc(endpoints, func(e Endpoint) bool { return !e.InNode() }) // it may remember a newer fence (P14)
	database := p.state.Database(p.Name)
	undisputed := database != nil && database.Admitted() && database.Disagreement == nil
	if local < 0 || hasSeparateAgent || !undisputed {
		return false
	}

	address := endpoints[local].Address
	var d *pb.DescribeResponse
	err := p.CallAgent(ctx, address, probeTimeout, func(ctx context.Context, agent pb.ParticipantClient) (err error) {
		d, err = agent.Describe(ctx, &pb.DescribeRequest{Nodes: p.owner.nodeAddresses()})
		return err
	})
	bound := d.GetClusterId() == p.state.ClusterID && d.GetGeneration() == p.state.Generation
	if err != nil || !bound || d.GetDatabaseUnreachable() || raised(d, "nodes") != nil || p.identify(d) != nil {
		return false
	}
	p.recordProbe(address, nil)
	return true
}

// CompleteTakeover runs the probes that a new leader has deferred, if any, and waits until they or ctx have ended.
func (p *Client) CompleteTakeover(ctx context.Context) {
	p.endDeferral()
	select {
	case <-p.tookOver:
	case <-ctx.Done():
	case <-p.state.Ctx.Done():
	}
}
