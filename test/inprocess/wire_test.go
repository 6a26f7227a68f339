package inprocess

import (
	"context"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
)

// wireTimeout bounds one random call; some would block forever.
const wireTimeout = 200 * time.Millisecond

// Each input gets a cluster of its own, so it must make enough calls to build up some state.
const wireRounds, callsPerRound = 8, 24

// unloggedReasons are the errors that must be returned without a log entry.
var unloggedReasons = []rpc.ErrorReason{
	rpc.ReasonInvalidArgument, rpc.ReasonIDReused, rpc.ReasonNotFound, rpc.ReasonExpired, rpc.ReasonParticipantUnknown,
	rpc.ReasonWrongCluster, rpc.ReasonNotDecided,
}

// wireEnv adds an unregistered participant, solo, that only the test calls.
type wireEnv struct {
	*testEnv
	methods    []protoreflect.MethodDescriptor
	node, solo *grpc.ClientConn // plain gRPC, as used by clients in other languages
	// Valid values, so that messages pass the first checks.
	cluster, incarnation, endpoint string
	results                        map[string]int // number of calls by method and reason
}

// wireCall is a method with its request.
type wireCall struct {
	protoreflect.MethodDescriptor
	request proto.Message
}

func (c wireCall) String() string {
	return fmt.Sprintf("%s {%.1500s}", c.Name(), prototext.MarshalOptions{}.Format(c.request))
}

// FuzzWire sends random messages to every method of a real node and participant. Nothing may panic, every error
// must have a typed reason other than INTERNAL, and rejected requests must not be logged.
func FuzzWire(f *testing.F) {
	const seeds = 8
	for seed := range byte(seeds) {
		random := make([]byte, 32<<10) // enough for all rounds
		_, _ = rand.NewChaCha8([32]byte{seed}).Read(random)
		f.Add(random)
	}

	runs := 0
	results := map[string]int{}
	f.Fuzz(func(t *testing.T, data []byte) {
		runs++
		inVirtualTime(t, func(t *testing.T) {
			m := &wireGenerator{data: data, wireEnv: newWireEnv(t, results)}
			for range wireRounds {
				m.sendRound()
			}
		})
	})

	for _, result := range []string{"Submit ", "Submit ID_REUSED", "Resolve ", "Release ", "Prepare ", "Commit ", "Rollback ", "Watch ", "Outcomes WRONG_CLUSTER"} {
		if runs >= seeds && results[result] == 0 {
			f.Errorf("insufficient coverage: no %q in %v", result, results)
		}
	}
}

// sendRound sends the next calls of the input, and checks their effects.
func (m *wireGenerator) sendRound() {
	var rejected []wireCall
	for n := 0; n < callsPerRound && len(m.data) > 0; n++ {
		if c := m.call(); slices.Contains(unloggedReasons, m.send(c)) {
			rejected = append(rejected, c)
		}
	}

	if n := m.logs.count("error", "panic"); n > 0 {
		m.t.Fatalf("%d panics", n)
	}
	m.checkNotLogged(rejected)
}

func newWireEnv(t *testing.T, results map[string]int) *wireEnv {
	env := &wireEnv{testEnv: newEnv(t, options{}, "p"), results: results}
	env.mustCommit(request("d", pb.Wait_COMPLETED, branch("p", add("x", 1)))) // random calls may abort all other ids first
	solo := env.newParticipant("solo", nil)
	solo.start()
	identity, err := solo.data().Identity(env.ctx())
	env.must(err)
	dial := func(address string, as auth.Identity) *grpc.ClientConn {
		conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithContextDialer(env.network.dialDirectly), grpc.WithTransportCredentials(certs.For(as).GRPC(auth.Identity{})))
		env.must(err)
		t.Cleanup(func() { _ = conn.Close() })
		return conn
	}
	env.node, env.solo = dial(env.members[0].address, auth.Admin), dial(solo.address, auth.Node.Named("n1"))
	env.view(0, func(m *fsm.Machine) { env.cluster = m.ClusterID() })
	env.incarnation = identity.Incarnation
	env.endpoint = env.participants["p"].address
	for _, file := range []protoreflect.FileDescriptor{pb.File_concordat_v1_coordinator_proto, pb.File_concordat_v1_participant_proto, pb.File_concordat_v1_kv_proto} {
		for i := range file.Services().Len() {
			methods := file.Services().Get(i).Methods()
			for j := range methods.Len() {
				env.methods = append(env.methods, methods.Get(j))
			}
		}
	}
	return env
}

// send makes one call and checks its error.
func (env *wireEnv) send(c wireCall) rpc.ErrorReason {
	env.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), wireTimeout)
	defer cancel()
	began := time.Now()
	err := error(nil)
	if r, ok := c.request.(*pb.WatchRequest); ok {
		stream, failed := pb.NewCoordinatorClient(env.node).Watch(ctx, r)
		if err = failed; err == nil {
			_, err = stream.Recv()
		}
	} else {
		conn := env.node
		if service := c.Parent().Name(); service == "Participant" || service == "KV" {
			conn = env.solo
		}
		err = conn.Invoke(ctx, fmt.Sprintf("/%s/%s", c.Parent().FullName(), c.Name()), c.request, messageOf(c.Output()))
	}
	if status.Code(err) == codes.DeadlineExceeded && time.Since(began) > wireTimeout/2 { // one clock may be ahead
		err = nil // our own timeout
	}
	env.results[string(c.Name())+" "+string(rpc.ReasonOf(err))]++
	if err == nil {
		return ""
	}
	s := status.Convert(err)
	e := rpc.FromError(err)
	typed := slices.ContainsFunc(s.Details(), func(d any) bool {
		info, ok := d.(*errdetails.ErrorInfo)
		return ok && info.GetDomain() == rpc.ErrorDomain && info.GetReason() == string(e.Reason)
	})
	switch {
	case !typed || s.Code() != e.Reason.Code() || e.Message == "":
		env.t.Errorf("%s: an error without its reason: %v, read as %s", c, err, e.Reason)
	case e.Reason == rpc.ReasonInternal:
		env.t.Errorf("%s: internal error: %v", c, err)
	case e.Reason == rpc.ReasonInvalidArgument && e.Field == "":
		env.t.Errorf("%s: no field is named: %v", c, err)
	}
	return e.Reason
}

// checkNotLogged resends rejected calls to an idle node and checks that its index advances only by the two entries
// of each audit record.
func (env *wireEnv) checkNotLogged(rejected []wireCall) {
	env.t.Helper()
	index := func() (index uint64) {
		env.view(0, func(m *fsm.Machine) {
			index = m.Index()
			if newest, _ := m.Audit(0, 1); len(newest) > 0 {
				index -= 2 * newest[0].Number
			}
		})
		return index
	}
	env.awaitFinished()
	for _, c := range rejected {
		env.waitUntil(c.String()+" leaves the log as it is", func() bool {
			before := index() // an earlier call that timed out may still advance it
			return !slices.Contains(unloggedReasons, env.send(c)) || index() == before
		})
	}
}

func messageOf(d protoreflect.MessageDescriptor) proto.Message {
	t, err := protoregistry.GlobalTypes.FindMessageByName(d.FullName())
	if err != nil {
		panic(err) // every message of ours is registered by its package
	}
	return t.New().Interface()
}

// wireGenerator derives messages from fuzz input. Once the input is exhausted, it reads zeros.
type wireGenerator struct {
	*wireEnv
	data []byte
}

func (m *wireGenerator) byte() (b byte) {
	if len(m.data) > 0 {
		b = m.data[0]
		m.data = m.data[1:]
	}
	return b
}

func (m *wireGenerator) pick(list ...string) string { return list[int(m.byte())%len(list)] }

// call returns a random request for a random method. It never removes participant p.
func (m *wireGenerator) call() wireCall {
	method := m.methods[int(m.byte())%len(m.methods)]
	c := wireCall{method, messageOf(method.Input())}
	m.fill(c.request.ProtoReflect(), 0)
	if r, ok := c.request.(*pb.RemoveParticipantRequest); ok && r.GetName() == "p" {
		r.Name = "q"
	}
	if m.byte()%4 == 0 {
		return c
	}
	// Make most messages nearly valid, which random bytes rarely are.
	switch r := c.request.(type) {
	case *pb.SubmitRequest:
		r.Id = proto.String(m.pick("a", "b", "c", "d", ""))
		r.Wait = pb.Wait(m.byte() % 2)
		r.Timeout = durationpb.New(time.Duration(50+m.byte()) * time.Millisecond)
		r.Branches = []*pb.Branch{{Participant: "p", Payload: m.payload()}}
		r.Run = ""
		r.Receipts = nil
		r.OwnReceipts = nil
	case *pb.ResolveRequest:
		r.Id = m.pick("a", "b", "d")
		r.GiveUp = nil
		r.Run = ""
		r.Decision = pb.Outcome_OUTCOME_UNSPECIFIED
		r.Force = false
		r.Acknowledge = true
	case *pb.ReleaseRequest:
		r.Run = "run00001"
		r.Receipts = nil
	case *pb.PrepareRequest:
		r.Payload = m.payload()
		r.BudgetMs = uint32(m.byte())
		r.Priority = &pb.Attempt{Generation: 1, Term: 1, Sequence: 1}
		r.Fence, r.Branch = m.fence(), m.branch(r.GetPayload())
	case *pb.CommitRequest:
		r.Fence = m.fence()
		r.Branch = m.branch(m.payload())
	case *pb.RollbackRequest:
		r.Fence = m.fence()
		r.Branch = m.branch(m.payload())
	}
	return c
}

func (m *wireGenerator) fence() *pb.Fence {
	return &pb.Fence{
		ClusterId: m.cluster, Generation: 1, Term: uint64(1 + m.byte()%2), Participant: "solo",
		Floor:       &pb.Attempt{Generation: 1, Term: 1, Sequence: 1 + uint64(m.byte()/200)},
		Incarnation: m.incarnation,
	}
}

func (m *wireGenerator) branch(payload []byte) *pb.BranchRef {
	digest := fsm.DigestOf(payload)
	attempt := &pb.Attempt{Generation: 1, Term: uint64(1 + m.byte()%3), Sequence: uint64(1 + m.byte()%8)}
	return &pb.BranchRef{Id: m.pick("a", "b", "c"), Attempt: attempt, Participant: "solo", Digest: digest[:]}
}

func (m *wireGenerator) fill(msg protoreflect.Message, depth int) {
	fields := msg.Descriptor().Fields()
	for i := range fields.Len() {
		field := fields.Get(i)
		n := int(m.byte())
		switch {
		case n < 24 || depth > 4:
		case field.IsMap():
			entries := msg.Mutable(field).Map()
			entries.Set(m.value(field.MapKey(), protoreflect.Value{}, depth).MapKey(), m.value(field.MapValue(), entries.NewValue(), depth))
		case field.IsList():
			if n %= 4; n == 3 && m.byte() > 200 {
				n = 70 // more than a client may send
			}
			for list := msg.Mutable(field).List(); n > 0; n-- {
				list.Append(m.value(field, list.NewElement(), depth))
			}
		default:
			msg.Set(field, m.value(field, msg.NewField(field), depth))
		}
	}
}

func (m *wireGenerator) value(field protoreflect.FieldDescriptor, fresh protoreflect.Value, depth int) protoreflect.Value {
	// Prefer small numbers: after a huge term or floor the participant would reject everything.
	number := uint64(m.byte())
	if number %= 250; number < 240 {
		number %= 5
	} else if number == 249 {
		number = 1<<63 - 1 + uint64(m.byte()%3)
	}
	switch field.Kind() {
	case protoreflect.MessageKind:
		m.fill(fresh.Message(), depth+1)
	case protoreflect.StringKind:
		return protoreflect.ValueOfString(m.text(string(field.Name())))
	case protoreflect.BytesKind:
		if field.Name() == "payload" {
			return protoreflect.ValueOfBytes(m.payload())
		}
		return protoreflect.ValueOfBytes([]byte(strings.Repeat("d", []int{16, 16, 16, 0, 15, 17}[m.byte()%6])))
	case protoreflect.BoolKind:
		return protoreflect.ValueOfBool(number%2 == 1)
	case protoreflect.EnumKind:
		return protoreflect.ValueOfEnum(protoreflect.EnumNumber(int8(m.byte()%9) - 1))
	default: // an integer
		return protoreflect.ValueOf(reflect.ValueOf(number).Convert(reflect.TypeOf(fresh.Interface())).Interface())
	}
	return fresh
}

func (m *wireGenerator) text(field string) string {
	if m.byte() > 250 {
		return m.pick("", "\x00", "é\u202e", "../x", "%s", strings.Repeat("x", 49), strings.Repeat("y", 5000), "-", ".")
	}
	switch field {
	case "id":
		return m.pick("a", "b", "c", "a.", "")
	case "participant", "name":
		return m.pick("p", "p", "p", "solo", "solo", "q")
	case "cluster_id":
		return m.pick(m.cluster, m.cluster, m.cluster, "", "other")
	case "incarnation":
		return m.pick(m.incarnation, "", "other")
	case "endpoints", "raft_address", "rpc_address", "http_address":
		return m.pick(m.endpoint, "127.0.0.1:1", "127.0.0.1:99999", "nowhere")
	case "resume", "after", "next":
		return m.pick("", "1/a", "0", "99999999999999999999/a", "/")
	}
	return m.pick("k", "k/", "n1", "")
}

func (m *wireGenerator) payload() []byte {
	if m.byte()%4 > 0 {
		return []byte(m.pick(`{"ops":[{"op":"add","key":"k","delta":1}]}`, `{"ops":[{"op":"get","key":"k"}]}`))
	}
	return []byte(m.pick(
		`{"ops":[{"op":"delete","key":"k"}]}`, `{"ops":[{"op":"put","key":"k/","value":[1,"x"]}]}`,
		`{"ops":[{"op":"check","key":"k","exists":true}]}`, `{"ops":[{"op":"append","key":"k","value":1}]}`, `{"ops":[]}`, `{`, ``, "\xff", `null`,
		`{"ops":[{"op":"add","key":"k","delta":9223372036854775808}]}`,
	))
}
