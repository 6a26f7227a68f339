package inprocess

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// clients holds the gRPC clients of one node.
type clients struct {
	pb.CoordinatorClient
	pb.ClusterClient
}

// badCall is a call that must be rejected with an error that names the field.
type badCall struct {
	name   string
	field  string
	text   string // in the error
	call   func(context.Context, clients) error
	reason rpc.ErrorReason // if empty, INVALID_ARGUMENT
}

func badSubmits() (list []badCall) {
	large := strings.Repeat("v", 64<<10)
	for _, c := range []struct {
		name, field, text string
		change            func(*pb.SubmitRequest)
		reason            rpc.ErrorReason
	}{
		{"no branches", "branches", "1 to 64", func(r *pb.SubmitRequest) { r.Branches = nil }, ""},
		{"65 branches", "branches", "1 to 64", func(r *pb.SubmitRequest) { r.Branches = make([]*pb.Branch, 65) }, ""},
		{"a participant twice", "branches[1].participant", "each participant once", func(r *pb.SubmitRequest) { r.Branches = append(r.Branches, r.Branches[0]) }, ""},
		{"an invalid participant", "branches[0].participant", "1 to 64 bytes of [a-z0-9-]", func(r *pb.SubmitRequest) { r.Branches[0].Participant = "P" }, ""},
		{"an unknown participant", "branches[0]", "missing", func(r *pb.SubmitRequest) { r.Branches[0].Participant = "missing" }, rpc.ReasonParticipantUnknown},
		{"an empty id", "id", "1 to 48 bytes of [A-Za-z0-9._-]", func(r *pb.SubmitRequest) { *r.Id = "" }, ""},
		{"an id with a slash", "id", "1 to 48 bytes of [A-Za-z0-9._-]", func(r *pb.SubmitRequest) { *r.Id = "a/b" }, ""},
		{"a wait out of range", "wait", "DECIDED or COMPLETED", func(r *pb.SubmitRequest) { r.Wait = 7 }, ""},
		{"a tiny timeout", "timeout", "50ms to 1m0s", func(r *pb.SubmitRequest) { r.Timeout = durationpb.New(49 * time.Millisecond) }, ""},
		{"a huge timeout", "timeout", "50ms to 1m0s", func(r *pb.SubmitRequest) { r.Timeout = &durationpb.Duration{Seconds: math.MaxInt64} }, ""},
		{"a payload over the limit", "branches[0].payload", "65536 bytes", func(r *pb.SubmitRequest) { r.Branches[0].Payload = []byte(large + "v") }, ""},
		{"payloads over the limit together", "branches", "262144 bytes", func(r *pb.SubmitRequest) {
			r.Branches = nil
			for i := range 5 {
				r.Branches = append(r.Branches, &pb.Branch{Participant: fmt.Sprintf("p%d", i), Payload: []byte(large)})
			}
		}, ""},
		{"an id with other content", "", "used", func(r *pb.SubmitRequest) { *r.Id = "used" }, rpc.ReasonIDReused},
	} {
		list = append(list, badCall{c.name, c.field, c.text, func(ctx context.Context, to clients) error {
			req := request("bad", pb.Wait_DECIDED, branch("p", add("x", 2)))
			c.change(req)
			_, err := to.Submit(ctx, req)
			return err
		}, c.reason})
	}
	return list
}

// call binds a client method to a request.
func call[C, Q, A any](method func(C, context.Context, *Q, ...grpc.CallOption) (*A, error), req *Q) func(context.Context, clients) error {
	return func(ctx context.Context, c clients) error {
		_, err := method(any(c).(C), ctx, req)
		return err
	}
}

func badOthers(p, foreign *testParticipant) []badCall {
	register := func(name string, endpoints ...string) func(context.Context, clients) error {
		return call(pb.ClusterClient.AddParticipant, &pb.AddParticipantRequest{Name: name, Endpoints: endpoints})
	}
	return []badCall{
		{"get an invalid id", "id", "1 to 48 bytes", call(pb.CoordinatorClient.Get, &pb.GetRequest{Id: "a/b"}), ""},
		{"abort no id", "id", "1 to 48 bytes", call(pb.CoordinatorClient.Abort, &pb.AbortRequest{}), ""},
		{"abort with a long message", "message", "512 bytes", call(pb.CoordinatorClient.Abort, &pb.AbortRequest{Id: "x", Message: strings.Repeat("m", 513)}), ""},
		{"list too many", "limit", "1 to 1000", call(pb.CoordinatorClient.List, &pb.ListRequest{Limit: 1001}), ""},
		{"list an unknown state", "states", "states", call(pb.CoordinatorClient.List, &pb.ListRequest{States: []pb.State{99}}), ""},
		{"list no state", "states", "states", call(pb.CoordinatorClient.List, &pb.ListRequest{States: []pb.State{0}}), ""},
		{"list an invalid participant", "participant", "1 to 64 bytes", call(pb.CoordinatorClient.List, &pb.ListRequest{Participant: "P"}), ""},
		{"list an unknown order", "order", "order", call(pb.CoordinatorClient.List, &pb.ListRequest{Order: 3}), ""},
		{"list a negative age", "min_age", "at least 0", call(pb.CoordinatorClient.List, &pb.ListRequest{MinAge: durationpb.New(-1)}), ""},
		{"list with an invalid cursor", "after", "after", call(pb.CoordinatorClient.List, &pb.ListRequest{Order: pb.Order_NEWEST_FIRST, After: "x"}), ""},
		{"retry nothing", "id", "either", call(pb.CoordinatorClient.Retry, &pb.RetryRequest{}), ""},
		{"retry an invalid participant", "participant", "1 to 64 bytes", call(pb.CoordinatorClient.Retry, &pb.RetryRequest{Participant: "A"}), ""},
		{"resolve nothing", "give_up", "either", call(pb.CoordinatorClient.Resolve, &pb.ResolveRequest{Id: "used"}), ""},
		{"resolve both", "give_up", "either", call(pb.CoordinatorClient.Resolve, &pb.ResolveRequest{Id: "used", GiveUp: []string{"p"}, Acknowledge: true}), ""},
		{"give up another participant", "give_up", "participants of the transaction", call(pb.CoordinatorClient.Resolve, &pb.ResolveRequest{Id: "used", GiveUp: []string{"q"}}), ""},
		{"too many inquiries", "branches", "1000", call(pb.CoordinatorClient.Outcomes, &pb.OutcomesRequest{
			Participant: "p", Branches: slices.Repeat([]*pb.BranchRef{{Id: "a", Digest: make([]byte, 16)}}, 1001),
		}), ""},
		{"register an invalid name", "name", "1 to 64 bytes", register("P", p.address), ""},
		{"register no endpoint", "endpoints", "1 to 16", register("p"), ""},
		{"register 17 endpoints", "endpoints", "1 to 16", register("p", make([]string, 17)...), ""},
		{"register no port", "endpoints[0]", "host:port", register("p", "127.0.0.1"), ""},
		{"register a long endpoint", "endpoints[0]", "256 bytes", register("p", strings.Repeat("h", 300)+":80"), ""},
		{"register an endpoint twice", "endpoints[1]", "each endpoint once", register("p", p.address, p.address), ""},
		{"register under another name", "endpoints[0]", `participant "p"`, register("other", p.address), ""},
		{"register another cluster's data", "", "endpoints[0]", register("p", foreign.address), rpc.ReasonWrongCluster},
		{"register where no process answers", "", "endpoints[0]", register("p", "127.0.0.1:1"), rpc.ReasonParticipantUnavailable},
	}
}

// Leader and follower reject invalid input with the field and its limit, and write nothing.
func TestBadInput(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		quiet := func(c *agent.Config) { c.ForgetEvery = time.Hour }
		other := newEnv(t, options{participant: quiet}, "p")
		other.mustCommit(request("bind", pb.Wait_COMPLETED, branch("p", add("x", 1))))
		env := newEnv(t, options{nodes: 3, participant: quiet, network: other.network}, "p")
		p := env.participants["p"]
		env.mustCommit(request("used", pb.Wait_COMPLETED, branch("p", add("x", 1))))
		var before, after float64
		env.wantNoLogEntries(func() {
			before = p.writes()
			for _, i := range []int{env.leader(), env.follower()} {
				conn := env.members[i].conn
				to := clients{pb.NewCoordinatorClient(conn), pb.NewClusterClient(conn)}
				for _, bad := range append(badSubmits(), badOthers(p, other.participants["p"])...) {
					env.step(bad.name, func() {
						e := env.wantError(bad.call(env.ctx(), to), cmp.Or(bad.reason, rpc.ReasonInvalidArgument), bad.text)
						if e.Field != bad.field || e.Reason == rpc.ReasonInvalidArgument && e.Limit == "" {
							t.Errorf("field %q and limit %q in %v", e.Field, e.Limit, e)
						}
					})
				}
			}
			after = p.writes()
		})
		if before != after {
			t.Errorf("the participant wrote %v times", after-before)
		}
	})
}
