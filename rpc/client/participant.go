package client

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Census lists every prepared transaction of the database under a participant.
// UNIMPLEMENTED says that its data are in no database.
func (c *Client) Census(ctx context.Context, participant string) (*pb.CensusResponse, error) {
	return invoke(ctx, c.onParticipant(participant), pb.NewParticipantClient, pb.ParticipantClient.Census, &pb.CensusRequest{})
}

// Diagnose looks at the database under a participant. UNIMPLEMENTED says that
// its data are in no database.
func (c *Client) Diagnose(ctx context.Context, participant string) ([]*pb.Finding, error) {
	resp, err := invoke(ctx, c.onParticipant(participant), pb.NewParticipantClient, pb.ParticipantClient.Diagnose, &pb.DiagnoseRequest{})
	return resp.GetFindings(), err
}

// AcceptInstance is an operator's word on a database that is another instance
// than the participant's data are bound to.
func (c *Client) AcceptInstance(ctx context.Context, participant string, req *pb.AcceptInstanceRequest) (*pb.AcceptInstanceResponse, error) {
	return invoke(ctx, c.onParticipant(participant), pb.NewParticipantClient, pb.ParticipantClient.AcceptInstance, req)
}

// DescribeParticipant asks a participant who it is.
func (c *Client) DescribeParticipant(ctx context.Context, participant string) (*pb.DescribeResponse, error) {
	req := &pb.DescribeRequest{Fence: &pb.Fence{Participant: participant}} // for a node that passes it on
	return invoke(ctx, c.onParticipant(participant), pb.NewParticipantClient, pb.ParticipantClient.Describe, req)
}

// ReadKV reads keys of a KV participant at one point in time (P13). LOCKED
// names the transaction that the read waited for.
func (c *Client) ReadKV(ctx context.Context, participant string, keys ...string) ([]*pb.KeyValue, error) {
	return c.readKV(ctx, &pb.ReadRequest{Participant: participant, Keys: keys})
}

// ReadKVStale is ReadKV without waiting for prepared writers: what it returns
// was committed, and may be about to change.
func (c *Client) ReadKVStale(ctx context.Context, participant string, keys ...string) ([]*pb.KeyValue, error) {
	return c.readKV(ctx, &pb.ReadRequest{Participant: participant, Keys: keys, Stale: true})
}

func (c *Client) readKV(ctx context.Context, req *pb.ReadRequest) ([]*pb.KeyValue, error) {
	resp, err := invoke(ctx, c.onParticipant(req.GetParticipant()), pb.NewKVClient, pb.KVClient.Read, req)
	return resp.GetItems(), err
}

// ScanKV lists committed keys of a KV participant in order. It does not wait for prepared writers.
func (c *Client) ScanKV(ctx context.Context, participant string, req *pb.ScanRequest) (*pb.ScanResponse, error) {
	req = proto.CloneOf(req)
	req.Participant = participant
	return invoke(ctx, c.onParticipant(participant), pb.NewKVClient, pb.KVClient.Scan, req)
}

// onParticipant repeats a call over a participant's endpoints.
func (c *Client) onParticipant(name string) func(context.Context, callFunc) error {
	return func(ctx context.Context, call callFunc) error {
		return repeat(ctx, 0, func(ctx context.Context) (*rpc.Error, bool) { return c.tryParticipant(ctx, name, call), false })
	}
}

// tryParticipant tries each endpoint once; the error is the last one's. If none can be
// reached from here, a node is asked, which passes on what changes nothing.
func (c *Client) tryParticipant(ctx context.Context, name string, call callFunc) (e *rpc.Error) {
	endpoints, err := c.endpoints(ctx, name)
	if err != nil {
		return rpc.FromError(err)
	}
	for _, addr := range endpoints {
		e = rpc.FromError(c.try(ctx, addr, probeParticipant, call))
		if e == nil {
			return nil
		}
		e.Participant = name
		if !e.Retryable() || ctx.Err() != nil {
			return e
		}
	}
	if e.Reason != rpc.ReasonUnreachable {
		return e
	}
	relayed, _ := c.tryNext(ctx, call)
	if relayed == nil {
		return nil
	}
	switch relayed.Reason {
	case rpc.ReasonUnimplemented, rpc.ReasonParticipantUnavailable, rpc.ReasonUnreachable, rpc.ReasonConnectionLost:
		return e // this says more about the participant
	}
	relayed.Participant = name
	return relayed
}

// endpoints are the registered addresses of a participant, at least one. Those at which
// the leader has not found it are left out, unless that is all of them.
func (c *Client) endpoints(ctx context.Context, name string) ([]string, error) {
	all, err := c.ListParticipants(ctx)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(all, func(p *pb.ParticipantInfo) bool { return p.GetName() == name })
	if i < 0 || len(all[i].GetEndpoints()) == 0 {
		e := rpc.Errorf(rpc.ReasonParticipantUnknown, "the registry has no participant %q; register it first", name)
		e.Participant = name
		return nil, e
	}
	var answering []string
	for _, e := range all[i].GetEndpointStates() {
		if e.GetProblem() == "" {
			answering = append(answering, e.GetAddress())
		}
	}
	if len(answering) == 0 {
		return all[i].GetEndpoints(), nil
	}
	return answering, nil
}
