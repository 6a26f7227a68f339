package console

import (
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// fixture is a cluster with the participants seats and payments.
type fixture struct {
	*cluster.Cluster
	t      *testing.T
	report *pb.Report // of the transactions that submit starts
}

func start(t *testing.T, cfg localcluster.Config) fixture {
	cfg.Participants = append(cfg.Participants, "seats", "payments")
	return fixture{Cluster: cluster.Start(t, cfg), t: t}
}

// printed waits until the output of a process matches pattern, and returns the first group.
func printed(t *testing.T, process *localcluster.Process, pattern string) string {
	var match []string
	eventually.True(t, process.Name+" prints "+pattern, func() bool {
		output, _ := os.ReadFile(process.Log)
		match = regexp.MustCompile(pattern).FindStringSubmatch(string(output))
		return match != nil
	})
	return match[1]
}

// openUI runs 'concordat ui' until the test ends, and opens the link that it prints.
func (f fixture) openUI() *page {
	p := open(f.t, "about:blank")
	ui := cluster.Run(f.t, "ui", cluster.Program("concordat"), []string{"ui", "--nodes", strings.Join(f.Addresses(), ","), "--credentials", string(f.Credentials)})
	eval[string](p, `location.href = %q`, printed(f.t, ui, `Console: (\S+)\n`))
	p.shows("operator/admin")
	return p
}

// openNode opens the console of a node and signs in.
func (f fixture) openNode(n *localcluster.Node, identity string) *page {
	p := open(f.t, f.URL(n))
	f.signIn(p, identity)
	return p
}

func (f fixture) signIn(p *page, identity string) (token string) {
	created, err := f.Client.CreateToken(f.t.Context(), &pb.CreateTokenRequest{Identity: identity})
	must(f.t, err)
	p.focus("[name=secret]")
	eval[string](p, `document.activeElement.value = ''`)
	p.enter(created.GetSecret())
	p.shows(identity)
	return created.GetSecret()
}

func put(participant, key string) *pb.Branch {
	return cluster.Branch(participant, `{"op":"put","key":"`+key+`","value":1}`)
}

// run runs a transaction to its end.
func (f fixture) run(id string, branches ...*pb.Branch) {
	_, err := f.Client.Submit(f.t.Context(), &pb.SubmitRequest{Id: &id, Branches: branches, Wait: pb.Wait_COMPLETED, Timeout: durationpb.New(time.Minute)})
	must(f.t, err)
}

// submit starts a transaction that may stay undecided for a minute, the longest timeout that a node accepts.
// Start it just before the step that needs it.
func (f fixture) submit(id string, branches ...*pb.Branch) {
	ctx := cluster.Within(f.t, time.Minute)
	go f.Client.Submit(ctx, &pb.SubmitRequest{Id: &id, Branches: branches, Timeout: durationpb.New(time.Minute), Report: f.report})
}

// begin is like submit, and waits until the transaction is logged.
func (f fixture) begin(id string, branches ...*pb.Branch) {
	f.submit(id, branches...)
	f.await(id, func(*pb.TransactionResponse) bool { return true })
}

// firstIsPrepared never holds for a transaction that began after the leader found one of its participants down.
func firstIsPrepared(t *pb.TransactionResponse) bool {
	return t.GetBranches()[0].GetVote() == pb.Vote_VOTE_PREPARED
}

func (f fixture) await(id string, ok func(*pb.TransactionResponse) bool) {
	f.t.Helper()
	eventually.True(f.t, id+" reaches the expected state", func() bool {
		t, err := f.Client.Get(f.t.Context(), &pb.GetRequest{Id: id})
		return err == nil && ok(t)
	})
}

func (f fixture) awaitOutcome(id string, outcome pb.Outcome) {
	f.t.Helper()
	f.await(id, func(t *pb.TransactionResponse) bool { return t.GetOutcome() == outcome })
}

// leaveInDoubt kills payments after its vote, so that a transaction stays COMMITTING.
func (f fixture) leaveInDoubt(id string, more ...*pb.Branch) {
	f.Reachable(len(f.Participants))
	must(f.t, f.Participants["seats"].Pause())
	f.submit(id, append([]*pb.Branch{put("payments", id), put("seats", id)}, more...)...)
	f.await(id, firstIsPrepared)
	f.Kill(f.Participants["payments"].Process)
	must(f.t, f.Participants["seats"].Resume())
	f.awaitOutcome(id, pb.Outcome_COMMIT)
}
