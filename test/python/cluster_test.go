//go:build soak

package python

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/kvop"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// fixture is a cluster with a KV participant, "seats", and the Python participant, "python".
type fixture struct {
	*cluster.Cluster
	python *localcluster.Process
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	f, endpoint := &fixture{Cluster: cluster.Start(t, localcluster.Config{Participants: []string{"seats"}})}, freeAddress(t)
	creds, err := f.Credentials.Issue(auth.Request{Identity: auth.Participant.Named("python")})
	must(t, err)
	line := command(filepath.Join(example, "participant.py"),
		"--listen", endpoint, "--data", filepath.Join(f.Dir, "python.db"), "--nodes", strings.Join(f.Addresses(), ","), "--credentials", creds.Path())
	f.python = localcluster.NewProcess("python", line[0], f.Dir, line[1:], nil)
	f.Restart(f.python)
	t.Cleanup(func() { _ = f.python.Kill() }) // it may be dead already
	eventually.True(f.T, "python registers", func() bool {
		_, err := f.Client.AddParticipant(cluster.Within(t, 5*time.Second), &pb.AddParticipantRequest{Name: "python", Endpoints: []string{endpoint}})
		return err == nil
	})
	return f
}

// submit adds delta to the same key in both participants; seats must stay at 0 or more.
func (f *fixture) submit(id, key string, delta string) (*pb.TransactionResponse, error) {
	f.T.Helper()
	op := `{"ops":[{"op":"add","key":"` + key + `","delta":` + delta
	return f.Client.Submit(cluster.Within(f.T, cluster.Patience), &pb.SubmitRequest{
		Id: &id, Wait: pb.Wait_COMPLETED, Timeout: durationpb.New(60 * time.Second), Branches: []*pb.Branch{
			{Participant: "python", Payload: []byte(op + `},{"op":"get","key":"` + key + `"}]}`)},
			{Participant: "seats", Payload: []byte(op + `,"min":0}]}`)},
		},
	})
}

// expectValue checks the committed value of key in both participants.
func (f *fixture) expectValue(key string, want int64) {
	f.T.Helper()
	get := []byte(`{"ops":[{"op":"get","key":"` + key + `"}]}`)
	var r *pb.TransactionResponse
	eventually.True(f.T, "both can be read", func() bool { // python votes CONFLICT while a branch is prepared
		var err error
		r, err = f.Client.Submit(cluster.Within(f.T, cluster.Patience), &pb.SubmitRequest{
			Branches: []*pb.Branch{{Participant: "python", Payload: get}, {Participant: "seats", Payload: get}},
		})
		return err == nil && r.GetOutcome() == pb.Outcome_COMMIT
	})
	for _, b := range r.GetBranches() {
		results, err := kvop.ParseResults(b.GetResult())
		if err != nil || len(results) != 1 {
			f.T.Fatalf("result %q: %v", b.GetResult(), err)
		}
		if got, _ := results[0].Value.Number(); got != want {
			f.T.Errorf("%s is %d in %s, want %d", key, got, b.GetParticipant(), want)
		}
	}
}

// TestInACluster commits and aborts transactions, including while the participant is down with a prepared
// branch.
func TestInACluster(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	if r, err := f.submit("commit", "a", "2"); err != nil || r.GetOutcome() != pb.Outcome_COMMIT {
		t.Fatalf("Submit = %v, %v", r, err)
	}
	f.expectValue("a", 2)
	r, err := f.submit("abort", "a", "-3")
	if err != nil || r.GetOutcome() != pb.Outcome_ABORT || r.GetReason().GetCode() != pb.Reason_CONDITION || r.GetReason().GetParticipant() != "seats" {
		t.Fatalf("Submit = %v, %v", r, err)
	}
	f.expectValue("a", 2)
	f.killInDoubt("kept", "b", "5", pb.Outcome_COMMIT)
	f.expectValue("b", 5)
	f.killInDoubt("undone", "b", "-6", pb.Outcome_ABORT)
	f.expectValue("b", 5)
}

// killInDoubt kills the participant after its vote, restarts it after the decision, and waits until it has
// settled the branch. The leader first tries SettleBatch, which the example does not implement.
func (f *fixture) killInDoubt(id, key, delta string, want pb.Outcome) {
	f.T.Helper()
	seats := f.Participants["seats"]
	must(f.T, seats.Pause()) // delays the decision
	var response *pb.TransactionResponse
	submitted := make(chan error, 1)
	go func() {
		var err error
		response, err = f.submit(id, key, delta)
		submitted <- err
	}()
	eventually.True(f.T, "the leader has python's vote", func() bool {
		r, err := f.Client.Get(cluster.Within(f.T, 5*time.Second), &pb.GetRequest{Id: id})
		return err == nil && slices.ContainsFunc(r.GetBranches(), func(b *pb.BranchStatus) bool { return b.GetVote() == pb.Vote_VOTE_PREPARED })
	})
	f.Kill(f.python)
	must(f.T, seats.Resume())
	eventually.True(f.T, id+" is decided while python is down", func() bool {
		r, err := f.Client.Get(cluster.Within(f.T, 5*time.Second), &pb.GetRequest{Id: id})
		return err == nil && r.GetOutcome() == want
	})
	f.Restart(f.python)
	if err := <-submitted; err != nil || response.GetOutcome() != want || len(response.GetPending()) != 0 {
		f.T.Fatalf("Submit = %v, %v; want %v", response, err, want)
	}
	eventually.True(f.T, "python has no prepared branches", func() bool {
		d, err := f.Client.DescribeParticipant(cluster.Within(f.T, 5*time.Second), "python")
		return err == nil && d.GetPrepared() == 0
	})
}
