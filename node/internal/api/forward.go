package api

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
)

const (
	// hopKey marks a call that a node has forwarded: it is not forwarded again.
	hopKey = "concordat-hop"
	// retryMin and retryMax bound the backoff between retries.
	retryMin = 4 * time.Millisecond
	retryMax = 75 * time.Millisecond
	// answerTime is how long before its deadline a call stops waiting for a leader.
	answerTime = 250 * time.Millisecond
	// electionRounds is how many election timeouts a call waits for a leader. On a busy machine the first
	// elections may fail.
	electionRounds = 6
)

// atLeader runs local if this node leads, and otherwise forwards the request to the leader. It retries when the
// leader changes, so the call must be idempotent. It gives up when ctx is done or after electionRounds without a
// leader: this node may be partitioned, and the client can try another.
func atLeader[T any](ctx context.Context, s *Server, method string, req proto.Message, local func(*coordinator.Leadership) (*T, error)) (*T, error) {
	return retryAtLeader(ctx, s, true, method, req, local)
}

// retryAtLeader implements atLeader. If the client cannot retry at other nodes, a call that may have taken effect
// is retried until ctx is done.
func retryAtLeader[T any](ctx context.Context, s *Server, clientRetries bool, method string, req proto.Message, local func(*coordinator.Leadership) (*T, error)) (*T, error) {
	maybeApplied := false // an earlier try may have taken effect
	electionEnds := time.Now().Add(s.Cluster.Heartbeat + s.Cluster.Election)
	deadline, limited := ctx.Deadline()
	answerBy := deadline.Add(-min(time.Until(deadline)/4, answerTime))

	for delays := retry.ElectionBackoff(retryMin, retryMax); ; {
		r, err := atLeaderOnce(ctx, s, method, req, local)
		if err == nil || isForwarded(ctx) { // the forwarding node retries
			return r, err
		}

		e := rpc.FromError(err)
		wait := delays.NextBackOff()
		maybeApplied = maybeApplied || !e.Definite()
		switch {
		case e.Reason == rpc.ReasonUnreachable && !maybeApplied && time.Now().After(electionEnds):
			return r, err // no election took place, so other nodes may still reach the leader
		case e.Reason == rpc.ReasonNoLeader && !maybeApplied && limited && time.Until(answerBy) < wait:
			return r, err // the caller learns why, instead of only that its deadline has passed
		case slices.Contains(leaderLost, e.Reason) && ctx.Err() == nil && s.shouldRetry(maybeApplied && !clientRetries):
			retry.Sleep(ctx, wait)
		case maybeApplied && (e.Definite() || e.Reason == rpc.ReasonOutcomeUnknown && ctx.Err() == nil):
			// Returning this rejection would tell the client that the request had no effect, but an earlier try may
			// have been applied.
			lost := rpc.Errorf(rpc.ReasonConnectionLost, "the leader was lost before it answered: retry with the same id: %w", err)
			lost.Txn = e.Txn
			return r, lost
		default:
			return r, err
		}
	}
}

// shouldRetry reports whether to retry a call that lost its leader. It is false after EndForwarded, after this
// node's removal and, unless always is set, after electionRounds without a leader.
func (s *Server) shouldRetry(always bool) bool {
	return s.leader.forwarding.Err() == nil && !s.Replica.IsRemoved() && (always || s.leader.unknownFor() < electionRounds*(s.Cluster.Heartbeat+s.Cluster.Election))
}

// leaderLost lists the reasons with which a call fails when the leader changes.
var leaderLost = []rpc.ErrorReason{
	rpc.ReasonNotLeader, rpc.ReasonNoLeader, rpc.ReasonNotReady, rpc.ReasonUnreachable,
	rpc.ReasonConnectionLost, rpc.ReasonOutcomeUnknown, rpc.ReasonShuttingDown,
}

// atLeaderOnce is atLeader without retries. A request is forwarded at most one hop.
func atLeaderOnce[T any](ctx context.Context, s *Server, method string, req proto.Message, local func(*coordinator.Leadership) (*T, error)) (*T, error) {
	if l := s.Coordinator.Leadership(); l != nil {
		return local(l)
	}

	id, leaderCtx := s.leader.follow(s.Replica)
	switch {
	case id == "":
		return nil, cmp.Or[error](s.checkHasState(),
			rpc.Errorf(rpc.ReasonNoLeader, "node %s knows no leader now: an election is in progress, or a majority of the nodes is down or unreachable", s.Cluster.NodeID))
	case id == s.Cluster.NodeID:
		return nil, rpc.Errorf(rpc.ReasonNotReady, "node %s has just become the leader and is still applying the log; retry shortly", id)
	case isForwarded(ctx):
		return nil, replicated.NotLeader(s.Replica)
	}

	conn, err := s.peer(id)
	if err != nil {
		return nil, err
	}
	if conn.GetState() == connectivity.TransientFailure {
		return nil, rpc.Errorf(rpc.ReasonUnreachable, "leader %s cannot be reached", id)
	}

	s.forwarded.Inc()
	ctx, cancel := context.WithCancel(s.toPeer(access.Forward(ctx)))
	defer cancel()
	defer context.AfterFunc(leaderCtx, cancel)()
	r := new(T)
	if err := conn.Invoke(ctx, method, req, r); err != nil {
		if leaderCtx.Err() != nil { // the call may have taken effect (P10)
			err = rpc.Errorf(rpc.ReasonConnectionLost, "node %s no longer leads and gave no answer: retry with the same id: %w", id, err)
		}
		return nil, err
	}
	return r, nil
}

func isForwarded(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, hopKey)) > 0
}

// leaderSession tracks the current leader, to cancel forwarded calls when it changes. Otherwise calls to a frozen
// leader, which neither responds nor closes its connections, would hang.
type leaderSession struct {
	forwarding context.Context // done after EndForwarded
	end        context.CancelFunc

	mu     sync.Mutex // guards the fields below
	leader string
	ctx    context.Context // ends when another node leads
	cancel context.CancelFunc
	known  bool      // a leader is known now
	seen   time.Time // when a leader was last known, if none is known now
}

// follow returns the leader, if one is known, and a context that ends when another node leads.
func (s *leaderSession) follow(r *cluster.Replica) (leader string, ctx context.Context) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.known {
		s.seen = time.Now()
	}
	leader = r.LeaderID()
	if s.known = leader != ""; !s.known {
		return "", nil
	}
	if leader != s.leader {
		if s.cancel != nil {
			s.cancel()
		}
		s.leader = leader
		s.ctx, s.cancel = context.WithCancel(s.forwarding)
	}
	return leader, s.ctx
}

// unknownFor returns the time since a leader was last known.
func (s *leaderSession) unknownFor() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.known {
		return 0
	}
	return time.Since(s.seen)
}
