package security

import (
	"fmt"
	"io"
	"math"
	"net/http"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

func TestAccessControl(t *testing.T) {
	e := newEnv(t, localcluster.Config{Participants: []string{"seats", "payments"}, ServerArgs: []string{"--wan"}})
	run := func(name string, test func(*testing.T, env)) {
		t.Run(name, func(t *testing.T) { test(t, env{e.For(t)}) })
	}
	run("a false fence is not stored", falseFences)
	run("a client sees only its part", clientScope)
	run("registration reveals no ports", portScan)
	run("concurrent changes are all kept", concurrentChanges)
	run("revocation ends streams", revokedStreams)
	run("a revoked participant gets no calls", revokedParticipant)
	run("actions are audited", auditLog)
}

// Even the key of a node cannot make a participant reject its cluster.
func falseFences(t *testing.T, e env) {
	st, err := e.Client.Status(e.ctx(), e.MustLead().RPC)
	e.must(st, err)
	id := st.GetClusterId()
	seats := pb.NewParticipantClient(e.dial(e.Participants["seats"].Endpoint, certs.For(auth.Node.Named("n1"))))
	refuse := func(f *pb.Fence, want rpc.ErrorReason) {
		f.Participant = "seats"
		branch := &pb.BranchRef{Id: "x", Participant: "seats", Attempt: &pb.Attempt{Generation: 1, Term: 1, Sequence: 1}, Digest: make([]byte, 16)}
		if _, err := seats.Rollback(e.ctx(), &pb.RollbackRequest{Fence: f, Branch: branch}); rpc.ReasonOf(err) != want {
			t.Errorf("%v: %v, want %s", f, err, want)
		}
		if r := e.commit(e.Client); r.GetAttempt().GetGeneration() != 1 {
			t.Errorf("%v started a generation", f)
		}
	}
	refuse(&pb.Fence{ClusterId: "another", Generation: 1, Term: 1}, rpc.ReasonNotReady) // the data have no cluster yet
	refuse(&pb.Fence{ClusterId: id, Generation: math.MaxUint32, Term: 1}, rpc.ReasonNotReady)
	refuse(&pb.Fence{ClusterId: id, Generation: 1, Term: math.MaxUint64}, rpc.ReasonNotReady)
	refuse(&pb.Fence{ClusterId: id, Generation: 1, Term: st.GetTerm(), Floor: &pb.Attempt{Generation: math.MaxUint32}}, rpc.ReasonInvalidArgument)
}

func clientScope(t *testing.T, e env) {
	c := e.clientOf(shop)
	token := e.token(shop)
	follower := multiplexed{e.dial(e.Follower().RPC, certs.For(shop))}
	watch, err := pb.NewCoordinatorClient(follower).Watch(e.ctx(), &pb.WatchRequest{})
	e.must(watch, err)
	event, err := watch.Recv()
	e.commit(e.Client)
	own := e.commit(c).GetId()
	for err == nil && event.GetTransaction() == nil {
		event, err = watch.Recv()
	}
	if event.GetTransaction().GetId() != own {
		t.Errorf("the watch begins with %v, %v; want %s", event, err, own)
	}
	if list, err := pb.NewCoordinatorClient(follower).List(e.ctx(), &pb.ListRequest{}); len(list.GetTransactions()) != 1 {
		t.Errorf("List: %v, %v", list, err)
	}
	e.must(c.ReadKV(e.ctx(), "seats", "k"))

	// The node and the gateway also generate ids with the prefix.
	e.must(pb.NewCoordinatorClient(follower).Submit(e.ctx(), &pb.SubmitRequest{Branches: []*pb.Branch{write("seats")}}))
	body := cluster.Body("", write("seats"))
	e.send(token, "POST", "/v1/transactions", body).Expect(t, http.StatusOK, `"id":"shop-`)
	e.send(token, "POST", "/v1/transactions", body, "Idempotency-Key", "order-1").Expect(t, http.StatusOK, `"id":"shop-key-`)

	// The leader filters this response, so the identity has passed the gateway and the follower.
	if r := e.send(token, "GET", "/v1/participants", ""); !strings.Contains(r.Body, "seats") || strings.Contains(r.Body, "payments") {
		t.Errorf("participants: %s", r.Body)
	}
}

func portScan(t *testing.T, e env) {
	c := e.clientOf(auth.Participant.Named("scanner"))
	endpoints := []string{"127.0.0.1:1", e.Nodes[0].HTTP, e.Nodes[0].Raft, e.Participants["seats"].Endpoint}
	answers := make([]string, len(endpoints))
	var calls sync.WaitGroup
	for i, endpoint := range endpoints {
		calls.Go(func() {
			_, err := c.AddParticipant(e.ctx(), &pb.AddParticipantRequest{Name: "scanner", Endpoints: []string{endpoint}})
			answers[i] = strings.ReplaceAll(fmt.Sprint(err), endpoint, "ADDRESS")
		})
	}
	calls.Wait()
	if answers = slices.Compact(answers); len(answers) != 1 || !strings.Contains(answers[0], "ADDRESS") {
		t.Errorf("%q", answers)
	}
}

func concurrentChanges(t *testing.T, e env) {
	var calls sync.WaitGroup
	for i := range 8 {
		calls.Go(func() {
			if _, err := e.Client.Revoke(e.ctx(), &pb.Revocation{Serial: fmt.Sprint(i + 1)}); err != nil {
				t.Error(err)
			}
		})
	}
	calls.Wait()
	if p, err := e.Client.GetPolicy(e.ctx(), &pb.GetPolicyRequest{}); len(p.GetRevoked()) != 8 || p.GetTrustDomain() != certs.For(shop).Self().Domain() {
		t.Errorf("%v, %v", p, err)
	}
}

// accepts reports whether a new connection with c succeeds.
func (e env) accepts(address string, c *auth.Credentials) bool {
	conn := e.dial(address, c)
	defer conn.Close()
	_, err := healthpb.NewHealthClient(conn).Check(e.ctx(), &healthpb.HealthCheckRequest{})
	return err == nil
}

// revoke revokes a certificate and waits until seats and the nodes, other than its holder, reject it.
func (e env) revoke(c *auth.Credentials) {
	e.must(e.Client.Revoke(e.ctx(), &pb.Revocation{Serial: c.Self().Serial()}))
	eventually.True(e.T, "the revocation has arrived", func() bool {
		time.Sleep(100 * time.Millisecond) // paces the TLS handshakes
		accepts := func(n *localcluster.Node) bool { return n.ID != c.Self().Name && e.accepts(n.RPC, c) }
		return !e.accepts(e.Participants["seats"].Endpoint, c) && !slices.ContainsFunc(e.Nodes, accepts)
	})
}

func revokedStreams(t *testing.T, e env) {
	viewer := auth.Viewer.Named("v")
	c := certs.For(viewer)
	token := e.token(viewer)
	watch, err := pb.NewCoordinatorClient(e.dial(e.Follower().RPC, c)).Watch(e.ctx(), &pb.WatchRequest{})
	e.must(watch, err)
	e.must(watch.Recv())
	events, err := e.open(e.transport(nil), token, "GET", e.URL(e.Follower())+"/v1/transactions:watch", "")
	e.must(events, err)
	defer events.Body.Close()
	e.must(e.Client.RevokeToken(e.ctx(), &pb.RevokeTokenRequest{Id: token}))
	for e.revoke(c); err == nil; {
		_, err = watch.Recv()
	}
	if rpc.ReasonOf(err) == rpc.ReasonDeadline {
		t.Error("the gRPC stream continued")
	}
	if text, err := io.ReadAll(events.Body); events.StatusCode != http.StatusOK || !strings.Contains(string(text), "UNAUTHENTICATED") {
		t.Errorf("the event stream: %s, %v", text, err)
	}
}

func revokedParticipant(t *testing.T, e env) {
	seats := &pb.Revocation{Identity: "participant/seats"}
	e.commit(e.Client) // the leader has a connection now
	e.must(e.Client.Revoke(e.ctx(), seats))
	if r, err := e.Client.Submit(e.ctx(), &pb.SubmitRequest{Branches: []*pb.Branch{write("seats")}, Timeout: durationpb.New(time.Second / 4)}); r.GetOutcome() == pb.Outcome_COMMIT {
		t.Errorf("%v, %v", r, err)
	}
	e.Reachable(1)
	e.must(e.Client.Reinstate(e.ctx(), seats))
	e.commit(e.Client)
}

func auditLog(t *testing.T, e env) {
	ann := auth.Operator.Named("ann")
	c := e.clientOf(ann)
	token := e.token(ann)
	e.send(token, "POST", "/v1/participants/seats:retry", "", "Concordat-Reason", "Störung").Expect(t, http.StatusOK)
	e.must(e.clientOf(shop).Abort(e.ctx(), &pb.AbortRequest{Id: "shop-x"})) // not an operator
	_, _ = c.AcceptInstance(access.WithReason(e.ctx(), "restored"), &pb.AcceptInstanceRequest{Name: "seats"})
	resp, err := c.ListAudit(e.ctx(), &pb.ListAuditRequest{Limit: 3})
	e.must(resp, err)
	var got []string
	for _, r := range resp.GetRecords() {
		first := func(text, separator string) string { return strings.Split(text, separator)[0] }
		got = append(got, strings.Join([]string{
			first(r.GetRecorder(), "/"), r.GetCaller(), first(r.GetCredential(), ":"), r.GetMethod(), r.GetRequest(), r.GetReason(), first(r.GetResult(), ":"),
		}, " "))
	}
	if want := []string{
		`node operator/ann certificate Cluster.AcceptInstance {"name":"seats"} restored CONFLICTING_STATE`,
		`node operator/ann token Coordinator.Retry {"participant":"seats"} Störung OK`,
		`node operator/admin certificate Access.CreateToken {"identity":"operator/ann"}  OK`,
	}; !slices.Equal(got, want) {
		t.Errorf("got  %q\nwant %q", got, want)
	}

	e.must(e.clientOf(auth.Backup.Named("nightly")).Backup(e.ctx()))
	e.send(token, "GET", "/v1/audit?limit=1", "").Expect(t, http.StatusOK, "Backups.Create", "backup/nightly")

	// The next leader logs the result of a transfer. Records and tokens survive it.
	e.must(c.TransferLeadership(e.ctx(), ""))
	e.send(token, "GET", "/v1/audit?limit=1", "").Expect(t, http.StatusOK, "Cluster.TransferLeadership", `"result":"OK"`)
}

// The others disconnect a leader whose certificate is revoked, and remember that across a restart without a quorum.
func TestRevokedLeader(t *testing.T) {
	e := newEnv(t, localcluster.Config{Participants: []string{"seats"}})
	old := e.MustLead()
	id := auth.Node.Named(old.ID)
	stolen, err := auth.Load(e.Credentials.File(id))
	e.must(stolen, err)
	e.revoke(stolen)
	index := e.commit(e.Client).GetIndex()
	eventually.True(e.T, "the revoked node has lost its leader", func() bool {
		st, err := e.Client.Status(e.ctx(), old.RPC)
		return err == nil && st.GetLeader() == "" && st.GetAppliedIndex() < index
	})

	survivor := e.MustLead()
	token := e.token(auth.Admin)
	awaitSnapshot := func() {
		p, err := e.Client.GetPolicy(e.ctx(), &pb.GetPolicyRequest{})
		e.must(p, err)
		eventually.True(e.T, "the policy is in a snapshot", func() bool {
			found, _ := filepath.Glob(filepath.Join(e.Dir, survivor.ID, "snapshots", "*[0-9]")) // TERM-INDEX-TIME
			return slices.ContainsFunc(found, func(path string) bool {
				index, _ := strconv.ParseUint(strings.Split(filepath.Base(path), "-")[1], 10, 64)
				return index >= p.GetVersion()
			})
		})
	}
	awaitSnapshot()
	e.must(e.Client.RevokeToken(e.ctx(), &pb.RevokeTokenRequest{Id: token}))
	awaitSnapshot()
	for _, n := range e.Nodes {
		e.Kill(n.Process)
	}
	e.Restart(survivor.Process)
	eventually.True(e.T, "the node serves", func() bool { return e.accepts(survivor.RPC, certs.For(shop)) })
	if e.accepts(survivor.RPC, stolen) {
		t.Error("the restarted node accepts the revoked certificate")
	}
	resp, err := e.open(e.transport(nil), token, "GET", e.URL(survivor)+"/metrics", "")
	e.must(resp, err)
	if _ = resp.Body.Close(); resp.StatusCode == http.StatusOK {
		t.Error("the restarted node accepts the revoked token")
	}

	e.must(e.Credentials.Renew(0, id))
	e.Restart(old.Process)
	e.commit(e.Client)
}
