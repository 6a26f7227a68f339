package client

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// invoker makes a unary call. As a grpc.ClientConnInterface, it serves the generated clients.
type invoker func(ctx context.Context, method string, req, reply any, opts ...grpc.CallOption) error

func (i invoker) Invoke(ctx context.Context, method string, req, reply any, opts ...grpc.CallOption) error {
	return i(ctx, method, req, reply, opts...)
}

func (invoker) NewStream(_ context.Context, _ *grpc.StreamDesc, method string, _ ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, rpc.Errorf(rpc.ReasonUnimplemented, "%s is a stream, and needs a method of the client that resumes it", method)
}

// via returns an invoker that lets run choose the process, and retry the call.
func via(run func(context.Context, callFunc) error) invoker {
	return func(ctx context.Context, method string, req, reply any, opts ...grpc.CallOption) error {
		return run(ctx, func(ctx context.Context, conn *rpc.Conn) error { return conn.Invoke(ctx, method, req, reply, opts...) })
	}
}

// readOnly lists the methods that change no replicated state, so that a call at the wrong cluster does no harm.
var readOnly = []string{
	pb.Access_GetPolicy_FullMethodName, pb.Access_ListAudit_FullMethodName,
	pb.Cluster_ListAlerts_FullMethodName, pb.Cluster_ListParticipants_FullMethodName, pb.Cluster_ListPrepared_FullMethodName,
	pb.Coordinator_Get_FullMethodName, pb.Coordinator_List_FullMethodName, pb.Coordinator_ListReports_FullMethodName, pb.Coordinator_Retry_FullMethodName,
}

// WithoutWaiting returns a context in which an audited call fails at once if the cluster is not ready for it.
func WithoutWaiting(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, rpc.RetryKey, rpc.RetryNever)
}

// leaveRetriesToNode makes a call that may be audited add only one record. The node reads the first value, so WithoutWaiting wins.
func leaveRetriesToNode(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, rpc.RetryKey, rpc.RetryUntilDeadline)
}

// invoke calls a method at any node, with retries. Unless the method is readOnly, it first identifies the cluster. If
// a retry is then refused after a try with an unknown result, the error says that the change may have been made.
func (c *Client) invoke(ctx context.Context, method string, req, reply any, opts ...grpc.CallOption) error {
	mutates := !slices.Contains(readOnly, method)
	uncertain := false
	if mutates {
		if err := c.identify(ctx); err != nil {
			return err
		}
	}
	if mutates || method == pb.Coordinator_Retry_FullMethodName {
		ctx = leaveRetriesToNode(ctx)
	}

	p := untilSilent
	if method == pb.Coordinator_Release_FullMethodName { // like a Submit, it is what frees the locks of a run
		p = untilNewLeader
	}
	err := c.retryAcrossNodes(ctx, p, func(ctx context.Context, conn *rpc.Conn) error {
		err := conn.Invoke(ctx, method, req, reply, opts...)
		uncertain = uncertain || mutates && err != nil && !rpc.ReasonOf(err).Definite()
		return err
	})
	if r, ok := reply.(interface{ GetIndex() uint64 }); ok && err == nil {
		c.observeIndex(r.GetIndex())
	}
	if e := rpc.FromError(err); uncertain && e != nil && (e.Reason == rpc.ReasonNotFound || e.Reason == rpc.ReasonConflictingState) {
		e.Message += "; an earlier try of this call got no answer and may have made the change"
		return e
	}
	return err
}
