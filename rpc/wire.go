package rpc

import (
	"context"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// DefaultDeadline is the timeout of a call whose context has no deadline.
const DefaultDeadline = 30 * time.Second

// ResponseMargin is how long before the deadline of a call its server stops waiting, to leave time to respond.
const ResponseMargin = 250 * time.Millisecond

// BeforeDeadline returns a context that expires shortly before ctx, leaving time to send a response.
func BeforeDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	deadline, ok := ctx.Deadline()
	if !ok {
		return context.WithCancel(ctx)
	}
	return context.WithDeadline(ctx, deadline.Add(-min(ResponseMargin, time.Until(deadline)/4)))
}

// ClusterKey is the metadata key under which a client sends its cluster's id, or better its ClusterValue. A node of
// another cluster or timeline rejects the call. The key also signals that the caller knows several nodes and
// retries at another one by itself.
const ClusterKey = "concordat-cluster"

// RetryKey is the metadata key with which a client leaves the retries of an audited call after NOT_READY to the node, so
// that the audit log gets one record. The node's last error then has DetailFinal.
const RetryKey = "concordat-retry"

// The values of RetryKey.
const (
	RetryUntilDeadline = "deadline"
	RetryNever         = "never"
)

// ClusterValue returns the value of ClusterKey that names one timeline of a cluster.
func ClusterValue(clusterID, timeline string) string { return clusterID + "/" + timeline }

// Attempt is one try to run a transaction (P3).
type Attempt = fsm.Attempt

// Digest identifies a payload.
type Digest = fsm.Digest

// AttemptFrom converts an attempt from protobuf. nil yields the zero attempt.
func AttemptFrom(p *pb.Attempt) Attempt {
	return Attempt{Generation: p.GetGeneration(), Term: p.GetTerm(), Sequence: p.GetSequence()}
}

// AttemptProto converts an attempt to protobuf.
func AttemptProto(a Attempt) *pb.Attempt {
	return &pb.Attempt{Generation: a.Generation, Term: a.Term, Sequence: a.Sequence}
}

// MaxPreparedPage is the maximum number of branches in a ListPrepared response.
const MaxPreparedPage = 1000

// RunWaits reports whether a branch that may belong to a run waits for an operator. A submitted branch does not name its
// run, so it may belong to any.
func RunWaits(e *pb.Evidence, run string) bool {
	return slices.ContainsFunc(e.GetWaiting(), func(b *pb.Evidence_Branch) bool { return b.GetRun() == run || b.GetRun() == "" })
}
