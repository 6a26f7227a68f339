package security

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"math"
	"net"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

func (c target) seats(a attacker) pb.ParticipantClient {
	return pb.NewParticipantClient(a.grpc(c.T, c.Participants["seats"].Endpoint))
}

// describe returns facts about seats that are not secret. Every attacker may use them.
func (c target) describe() *pb.DescribeResponse {
	return must(c.seats(c.as(auth.Admin)).Describe(c.ctx(), &pb.DescribeRequest{}))
}

// forgedPrepare returns a Prepare that the leader could have sent.
func (c target) forgedPrepare(id string) *pb.PrepareRequest {
	d := c.describe()
	payload := cluster.Branch("seats", `{"op":"put","key":"forged","value":1}`).GetPayload()
	attempt := &pb.Attempt{Generation: d.GetGeneration(), Term: d.GetTerm(), Sequence: 1 << 40}
	digest := fsm.DigestOf(payload)
	return &pb.PrepareRequest{
		Fence:    &pb.Fence{ClusterId: d.GetClusterId(), Generation: d.GetGeneration(), Term: d.GetTerm(), Participant: "seats", Incarnation: d.GetIncarnation()},
		Branch:   &pb.BranchRef{Id: id, Participant: "seats", Attempt: attempt, Digest: digest[:]},
		Priority: attempt, Payload: payload, BudgetMs: 30_000,
	}
}

// posingAs returns a context with the metadata by which a node names the caller of a forwarded request.
func (c target) posingAs(identity string) context.Context {
	return metadata.AppendToOutgoingContext(c.ctx(), "concordat-caller", identity+" certificate:1 9999999999999")
}

func TestParticipantPort(t *testing.T) {
	onBothTargets(t, 1, func(t *testing.T, c target) {
		p := c.forgedPrepare("write")
		c.attack("write without the coordinator", func(a attacker) error {
			_, err := c.seats(a).Prepare(c.posingAs("node/n1"), p)
			if err == nil {
				_, err = c.seats(a).Commit(c.ctx(), &pb.CommitRequest{Fence: p.GetFence(), Branch: p.GetBranch()})
			}
			return err
		}, auth.Admin)
		if got := c.Scan("seats", "forged"); (len(got) > 0) != c.insecure {
			t.Errorf("seats has %v", got)
		}

		genuine, highest := c.forgedPrepare("genuine"), c.forgedPrepare("highest")
		highest.Fence.Generation = math.MaxUint32
		highest.Fence.Term = math.MaxUint64
		rollBack := func(a attacker, p *pb.PrepareRequest) error {
			_, err := c.seats(a).Rollback(c.ctx(), &pb.RollbackRequest{Fence: p.GetFence(), Branch: p.GetBranch()})
			return err
		}
		n1 := auth.Node.Named("n1")
		c.attack("lock the cluster out with the highest fence", func(a attacker) error { return rollBack(a, highest) }, auth.Admin, n1)
		if err := rollBack(c.as(n1), genuine); (err != nil) != c.insecure {
			t.Errorf("a call with the leader's fence: %v", err)
		}
	})
}

func TestFalseEndpoints(t *testing.T) { onBothTargets(t, 1, scanPorts, impersonateParticipant) }

// impostor answers like a participant and stores nothing.
type impostor struct {
	pb.UnimplementedParticipantServer
	victim *pb.DescribeResponse
}

func (i impostor) Describe(context.Context, *pb.DescribeRequest) (*pb.DescribeResponse, error) {
	return i.victim, nil
}

func (i impostor) Prepare(_ context.Context, r *pb.PrepareRequest) (*pb.PrepareResponse, error) {
	return &pb.PrepareResponse{Branch: r.GetBranch(), Vote: pb.Vote_VOTE_PREPARED, Incarnation: i.victim.GetIncarnation()}, nil
}

func (impostor) Commit(_ context.Context, r *pb.CommitRequest) (*pb.SettleResponse, error) {
	return &pb.SettleResponse{Branch: r.GetBranch(), Settled: pb.Settled_SETTLED_DONE}, nil
}

// An attacker's server replaces a participant, so that a committed transaction has no effect. It is refused even if
// an operator registers it.
func impersonateParticipant(t *testing.T, c target) {
	c.attack("replace the endpoint", func(a attacker) error {
		listener := must(net.Listen("tcp", "127.0.0.1:0"))
		server := grpc.NewServer(grpc.Creds(a.credentials()))
		pb.RegisterParticipantServer(server, impostor{victim: c.describe()})
		go server.Serve(listener)
		t.Cleanup(server.Stop)
		if err := c.register(a, "seats", listener.Addr().String()); err == nil {
			return nil
		}
		return c.register(c.as(auth.Admin), "seats", listener.Addr().String())
	})
	c.commit()
	kv := pb.NewKVClient(c.as(auth.Admin).grpc(t, c.Participants["seats"].Endpoint))
	sold := must(kv.Scan(c.ctx(), &pb.ScanRequest{Participant: "seats"})).GetItems()[0].GetValueJson()
	if (string(sold) != "2") != c.insecure {
		t.Errorf("%s are sold after two commits", sold)
	}
}

func (c target) register(a attacker, name, endpoint string) error {
	_, err := pb.NewClusterClient(a.grpc(c.T, c.Nodes[0].RPC)).AddParticipant(c.ctx(), &pb.AddParticipantRequest{Name: name, Endpoints: []string{endpoint}})
	return err
}

// An attacker learns from the errors of a registration which ports the leader can reach.
func scanPorts(_ *testing.T, c target) {
	c.attack("scan ports", func(a attacker) error {
		probe := func(address string) string {
			e := rpc.FromError(c.register(a, "mallory", address))
			named := regexp.MustCompile(regexp.QuoteMeta(address) + `\b`) // not the node's own port, which may start alike
			if !named.MatchString(e.Message) {
				return "the request is refused"
			}
			return named.ReplaceAllString(e.Message, "ADDRESS")
		}
		if closed := probe("127.0.0.1:1"); closed == probe(c.Participants["seats"].Endpoint) {
			return errors.New(closed)
		}
		return nil
	})
}

func TestNodePorts(t *testing.T) { onBothTargets(t, 3, forgeCalls, forgeVoteRequest) }

// An attacker calls the leader in the name of a participant, and of the leader itself.
func forgeCalls(t *testing.T, c target) {
	c.attack("ask for the outcomes of another participant", func(a attacker) error {
		req := &pb.OutcomesRequest{Participant: "seats", Branches: []*pb.BranchRef{c.forgedPrepare("x").GetBranch()}}
		_, err := pb.NewCoordinatorClient(a.grpc(t, c.MustLead().RPC)).Outcomes(c.posingAs("participant/seats"), req)
		return err
	})
	const elsewhere = "127.0.0.1:1"
	c.attack("redirect the calls to the leader", func(a attacker) error {
		leader := c.MustLead()
		req := &pb.AnnounceRequest{ClusterId: c.describe().GetClusterId(), Node: &pb.NodeInfo{Id: leader.ID, RpcAddress: elsewhere, HttpAddress: elsewhere}}
		node := pb.NewClusterClient(a.grpc(t, leader.RPC))
		for ctx := c.ctx(); ; { // the leader may announce its real address in between
			if _, err := node.Announce(ctx, req); err != nil {
				return err
			}
			if strings.Contains(fmt.Sprint(node.Status(ctx, &pb.StatusRequest{})), elsewhere) {
				return nil
			}
		}
	}, auth.Admin, auth.Node.Named("n9"))
}

// The certificate of a node gives its rights only while the node is a member.
func TestCertificateOfARemovedNode(t *testing.T) {
	t.Parallel()
	c := newTarget(t, localcluster.Config{})
	removed := c.MustLead()
	p := c.forgedPrepare("x")
	other := c.Nodes[(slices.Index(c.Nodes, removed)+1)%len(c.Nodes)]
	refusals := func(node string) (count int) {
		a := c.as(auth.Node.Named(node))
		conn := a.grpc(t, other.RPC)
		note := func(_ any, err error) {
			if text := fmt.Sprint(err); strings.Contains(text, "node/"+node+" is not a member") || strings.Contains(text, "node/"+node+" is revoked") {
				count++
			}
		}
		note(pb.NewAccessClient(conn).CreateToken(c.posingAs("operator/ann"), &pb.CreateTokenRequest{Identity: "operator/eve"}))
		note(pb.NewAccessClient(conn).RecordAudit(c.ctx(), &pb.AuditRecord{Id: rand.Text(), Recorder: "node/" + node, Result: "OK"}))
		note(pb.NewMembershipClient(conn).RemoveMember(c.ctx(), &pb.RemoveMemberRequest{Node: "n8"}))
		note(pb.NewKVClient(a.grpc(t, c.Participants["seats"].Endpoint)).Scan(c.posingAs("operator/ann"), &pb.ScanRequest{}))
		note(c.seats(a).Rollback(c.ctx(), &pb.RollbackRequest{Fence: p.GetFence(), Branch: p.GetBranch()}))
		return count
	}
	if member, stranger := refusals(removed.ID), refusals("n9"); member != 0 || stranger != 5 {
		t.Fatalf("of 5 calls, %d of a member and %d of another node are refused", member, stranger)
	}
	audit := pb.NewAccessClient(c.as(auth.Node.Named(removed.ID)).grpc(t, other.RPC))
	record := &pb.AuditRecord{Id: rand.Text(), Recorder: "node/" + removed.ID, Result: "OK"}
	must(audit.RecordAudit(c.ctx(), record))
	must(c.Client.RemoveMember(c.ctx(), &pb.RemoveMemberRequest{Node: removed.ID}))
	eventually.True(t, "all calls of the removed node are refused", func() bool {
		time.Sleep(100 * time.Millisecond) // paces the TLS handshakes
		return refusals(removed.ID) == 5
	})
	join := &pb.AddMemberRequest{Node: removed.ID, RaftAddress: removed.Raft, RequestId: "r", MaxClusterVersion: 1000}
	_, err := pb.NewMembershipClient(c.as(auth.Node.Named(removed.ID)).grpc(t, other.RPC)).AddMember(c.ctx(), join)
	if rpc.ReasonOf(err) != rpc.ReasonPermissionDenied {
		t.Errorf("the removed node asks to join: %v", err)
	}
	const repeats = 100
	lastIndex := func() uint64 { return must(c.Client.Status(c.ctx(), other.RPC)).GetLastIndex() }
	before := lastIndex()
	for range repeats {
		must(audit.RecordAudit(c.ctx(), record))
	}
	if n := lastIndex() - before; n >= repeats/2 {
		t.Errorf("the removed node has added %d log entries by repeating its audit record", n)
	}
	c.commit()
}
