package e2e

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

// The client returns results, generates an id for each call, and finds the outcome after a lost response.
func TestClient(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, localcluster.Config{Nodes: 1, Participants: []string{"a", "b"}})
	payload := []byte(`{"ops":[{"op":"add","key":"k","delta":1,"max":1},{"op":"get","key":"k"}]}`)
	req := &pb.SubmitRequest{Wait: pb.Wait_COMPLETED, Timeout: durationpb.New(time.Minute), Branches: []*pb.Branch{{Participant: "a", Payload: payload}, {Participant: "b", Payload: payload}}}
	first, err := c.Client.Submit(t.Context(), req)
	if must(t, err); !strings.Contains(string(first.GetBranches()[1].GetResult()), `"value":1`) || first.GetPending() != nil {
		t.Errorf("response %v", first)
	}
	resp, err := c.Client.Submit(t.Context(), req)
	if must(t, err); resp.GetReason().GetCode() != pb.Reason_CONDITION {
		t.Errorf("a second transaction returned %v, want CONDITION", resp)
	}
	req.Id = &first.Id
	resp, err = c.Client.Submit(t.Context(), req)
	if must(t, err); resp.GetOutcome() != pb.Outcome_COMMIT {
		t.Errorf("the first transaction again: %v", resp)
	}

	lossy := newClient(t, c.Addresses(), rpc.WithInterceptor(func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		err := invoke(ctx, method, req, reply, cc, opts...)
		if method == pb.Coordinator_Submit_FullMethodName {
			return cmp.Or(err, errors.New("the response is lost"))
		}
		return err
	}))
	_, err = lossy.Submit(t.Context(), &pb.SubmitRequest{Branches: []*pb.Branch{{Participant: "a", Payload: []byte(`{"ops":[{"op":"put","key":"k","value":2}]}`)}}})
	unknown, ok := errors.AsType[*rpc.UnknownOutcome](err)
	if !ok {
		t.Fatalf("got %v, want an unknown outcome", err)
	}
	resp, err = lossy.Abort(t.Context(), &pb.AbortRequest{Id: unknown.ID, Since: &unknown.Since})
	if must(t, err); resp.GetOutcome() != pb.Outcome_COMMIT {
		t.Errorf("Abort after the lost response: %v", resp)
	}
}
