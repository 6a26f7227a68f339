package server

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Cluster sends a participant's inquiries to the coordinator nodes. The Go client implements it.
type Cluster interface {
	// Nodes returns the node addresses, at least one. The list may change between calls.
	Nodes() []string
	// Outcomes sends req to one node. It must return when ctx ends.
	Outcomes(ctx context.Context, node string, req *pb.OutcomesRequest) (*pb.OutcomesResponse, error)
	// ApplicationOutcomes is like Outcomes. Only the Server of an ApplicationDatabase calls it.
	ApplicationOutcomes(ctx context.Context, node string, req *pb.ApplicationOutcomesRequest) (*pb.ApplicationOutcomesResponse, error)
	// ReportWaits is like ApplicationOutcomes.
	ReportWaits(ctx context.Context, node string, req *pb.ReportWaitsRequest) (*pb.ReportWaitsResponse, error)
}

// askAll asks all nodes concurrently, so that a hanging node causes no delay. It passes the responses to handle, one at a
// time, until handle returns true. If that never happens, it returns an error.
func askAll[R any](ctx context.Context, nodes []string, timeout time.Duration, ask func(context.Context, string) (R, error), handle func(R) bool) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var calls sync.WaitGroup
	var mu sync.Mutex // guards done and errs
	done := false
	errs := []error{errors.New("no node has answered")}
	for _, node := range nodes {
		calls.Go(func() {
			resp, err := ask(ctx, node)
			mu.Lock()
			defer mu.Unlock()
			switch {
			case done: // a late response
			case err != nil:
				errs = append(errs, err)
			case handle(resp):
				done = true
				cancel()
			}
		})
	}
	calls.Wait()
	if done {
		return nil
	}
	return errors.Join(errs...)
}

// clusterID returns the cluster that the data are bound to, even if only another process has seen its leader.
func (s *Server) clusterID(ctx context.Context) (string, error) {
	if id := s.fence.binding.Load().ClusterID; id != "" {
		return id, nil
	}
	id, err := s.rm.Identity(ctx)
	return id.Binding.ClusterID, err
}

// askLeader sends req to the leader.
func (s *Server) askLeader(ctx context.Context, timeout time.Duration, req *pb.ApplicationOutcomesRequest) (*pb.ApplicationOutcomesResponse, error) {
	return atLeader(ctx, s, timeout, func(ctx context.Context, node, cluster string) (*pb.ApplicationOutcomesResponse, error) {
		req.ClusterId = cluster
		req.Participant = s.cfg.Name
		req.Epoch = s.fence.epoch.now().number
		return s.cfg.Cluster.ApplicationOutcomes(ctx, node, req)
	})
}

// atLeader makes a call to one node, which forwards it to the leader. After a failure, the next call uses the next node.
func atLeader[R any](ctx context.Context, s *Server, timeout time.Duration, call func(ctx context.Context, node, cluster string) (*R, error)) (*R, error) {
	reading, done := s.timeouts.identity.Start(ctx, cleanupTimeout)
	cluster, err := s.clusterID(reading)
	done()
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	nodes := s.cfg.Cluster.Nodes()
	n := s.nextNode.Load()
	if len(nodes) == 0 {
		return nil, errors.New("no node is known")
	}
	resp, err := call(ctx, nodes[n%uint64(len(nodes))], cluster)
	if err != nil {
		s.nextNode.CompareAndSwap(n, n+1)
	}
	return resp, err
}

// cutOffAfter is how long a participant may receive a leader's calls without reaching any node before it raises alertNodes.
const cutOffAfter = 5 * time.Second

// followOffers keeps the participant working after its configured nodes have moved or left, until ctx ends. It
// follows only the cluster and generation in the binding, so a restored copy cannot attract it (P14).
func (s *Server) followOffers(ctx context.Context) {
	var first time.Time // of the offers
	for retry.Sleep(ctx, time.Second) == nil {
		if nodes := s.offer.Swap(nil); nodes != nil {
			first = cmp.Or(first, time.Now())
			b := s.fence.binding.Load()
			if c, ok := s.cfg.Cluster.(*client.Client); ok && c.Discover(ctx, *nodes, b.ClusterID, b.Generation) {
				s.log.Warn("no known node responds; using the addresses that the leader has sent: correct --nodes", "nodes", s.cfg.Cluster.Nodes())
				first = time.Now()
			}
		}
		if s.cfg.Guard == nil || !s.cfg.Guard.LacksPolicy() {
			s.alerts.resolve(resource.Ref{}, alertNodes)
		} else if !first.IsZero() && time.Since(first) >= cutOffAfter {
			s.alerts.raise(condition{kind: alertNodes, message: "a leader calls, but none of the configured nodes responds: correct --nodes"},
				resource.Ref{}, "nodes", s.cfg.Cluster.Nodes())
		}
	}
}
