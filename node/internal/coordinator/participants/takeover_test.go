package participants

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/replica"
)

// A new leader calls the agent in its own node without a probe, but only if that agent shows no problem (P14).
func TestLocalAgentWithAProblemIsNotUsed(t *testing.T) {
	for name, c := range map[string]struct {
		change            func(*pb.DescribeResponse)
		describe, compare error
		used              bool
	}{
		"no problem":               {used: true},
		"no answer":                {describe: errors.New("not now")},
		"not bound to a cluster":   {change: func(d *pb.DescribeResponse) { d.ClusterId = "" }},
		"an older generation":      {change: func(d *pb.DescribeResponse) { d.Generation-- }},
		"its database is down":     {change: func(d *pb.DescribeResponse) { d.DatabaseUnreachable = true }},
		"it reaches no node":       {change: func(d *pb.DescribeResponse) { d.Alerts = []*pb.Alert{{Name: "nodes"}} }},
		"another participant":      {change: func(d *pb.DescribeResponse) { d.Name = "other" }},
		"other data":               {change: func(d *pb.DescribeResponse) { d.Incarnation = "2" }},
		"a fence ahead of the log": {compare: errors.New("the log is older")},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r, won := replica.Lead(t)
				replica.Register(t, r, &fsmpb.RegisterParticipant{Name: "p", Endpoints: []string{"n1@10.0.0.1:2"}, Kind: "postgres", Incarnation: "1", Database: true})
				epoch := &fsmpb.StartEpoch{Participant: "p", Epoch: 1, Instance: "server", WasAdmitted: true}
				replica.Apply(t, r, &fsmpb.Command{Kind: &fsmpb.Command_StartEpoch{StartEpoch: epoch}})
				state, _ := replicated.New(t.Context(), r, won, fsm.Attempt{})

				agent := func(_ context.Context, _ string, _, response any, _ *grpc.ClientConn, _ grpc.UnaryInvoker, _ ...grpc.CallOption) error {
					d := &pb.DescribeResponse{Name: "p", Incarnation: "1", ClusterId: state.ClusterID, Generation: state.Generation}
					if c.change != nil {
						c.change(d)
					}
					encoded, err := proto.Marshal(d) // the connection decodes a participant's response itself
					return errors.Join(err, proto.Unmarshal(encoded, response.(proto.Message)), c.describe)
				}
				p := newTestClient(t.Context(), rpc.Dialer(nil, rpc.WithInterceptor(agent)))
				*p.state = *state
				p.owner.Hooks.Compare = func(string, *pb.DescribeResponse) error { return c.compare }
				p.owner.Hooks.Wake = func(string) uint32 { return 0 }
				defer p.update(func() { p.endpoints = nil }) // closes the connection

				if used := p.useLocalAgent(t.Context()); used != c.used || (p.Down() == nil) != c.used {
					t.Errorf("used: %t; calls fail with %v", used, p.Down())
				}
			})
		})
	}
}
