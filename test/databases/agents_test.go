package databases

import (
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// submission is a Submit in flight.
type submission struct {
	r    *pb.TransactionResponse
	err  error
	done chan struct{}
}

func (w *fixture) submit(c *client.Client, id string, branches ...*pb.Branch) *submission {
	s := &submission{done: make(chan struct{})}
	ctx := within(w.T)
	go func() {
		defer close(s.done)
		s.r, s.err = c.Submit(ctx, &pb.SubmitRequest{
			Id: &id, Timeout: durationpb.New(cluster.Patience / 2), Wait: pb.Wait_COMPLETED, Branches: branches,
		})
	}()
	return s
}

func (s *submission) wait(t testing.TB) *pb.TransactionResponse {
	t.Helper()
	<-s.done
	if s.err != nil {
		t.Fatal(s.err)
	}
	return s.r
}

// undecided pauses the KV store, submits a transaction, and returns once the leader has the votes of both databases.
func (w *fixture) undecided(id string, branches ...*pb.Branch) *submission {
	w.T.Helper()
	w.Reachable(len(w.Participants)) // otherwise the leader may find the KV store down before it prepares the others
	must(w.T, w.Participants[kv].Pause())
	s := w.submit(w.Client, id, branches...)
	for _, kind := range databases {
		eventually.True(w.T, "a branch is prepared in "+kind, func() bool {
			select {
			case <-s.done:
				w.decide()
				w.T.Fatalf("%s is decided already: %v, %v", id, s.r, s.err)
			default:
			}
			r, _ := w.Client.Get(within(w.T), &pb.GetRequest{Id: id})
			return slices.ContainsFunc(r.GetBranches(), func(b *pb.BranchStatus) bool {
				return b.GetParticipant() == kind && b.GetVote() == pb.Vote_VOTE_PREPARED
			})
		})
	}
	return s
}

// decide lets the KV vote.
func (w *fixture) decide() {
	w.T.Helper()
	must(w.T, w.Participants[kv].Resume())
}

// lastVote returns a KV branch whose vote causes the given outcome.
func lastVote(outcome pb.Outcome, id string) *pb.Branch {
	if outcome == pb.Outcome_ABORT {
		return refused(kv, id, 0, -2)
	}
	return entry(kv, id, 0, -2)
}

// secondAgent runs one more agent over a database.
func (w *fixture) secondAgent(kind string) *localcluster.Process {
	w.T.Helper()
	args := slices.Clone(w.Participants[kind].Args())
	args[slices.Index(args, "--listen")+1] = "127.0.0.1:0"
	p := localcluster.NewProcess("second-"+kind, cluster.Program("concordat"), w.Dir, args, []string{"CONCORDAT_DSN=" + dbs[kind].dsn})
	w.Restart(p)
	return p
}

// The agent that prepared a branch is killed before the decision. A second agent settles the branch.
func TestSeveralAgents(t *testing.T) {
	w := newFixture(t)
	w.changeLeader()
	endpoints := func(want int) {
		eventually.True(t, "every database has the expected number of agents", func() bool {
			list, err := w.Client.ListParticipants(within(t))
			for _, p := range list {
				if p.GetName() != kv && len(p.GetEndpoints()) != want {
					return false
				}
			}
			return err == nil
		})
	}
	for id, outcome := range map[string]pb.Outcome{"second-agent-commits": pb.Outcome_COMMIT, "second-agent-aborts": pb.Outcome_ABORT} {
		s := w.undecided(id, entry(pg, id, 0, 1), entry(maria, id, 0, 1), lastVote(outcome, id)) // prepared by the first agents
		var others []*localcluster.Process
		for _, kind := range databases {
			others = append(others, w.secondAgent(kind))
		}
		endpoints(2)
		for _, kind := range databases {
			w.Kill(w.Participants[kind].Process)
		}
		w.decide()
		killed := time.Now()
		if r := s.wait(t); r.GetOutcome() != outcome || len(r.GetPending()) > 0 {
			t.Errorf("%s: unexpected result %v", id, r)
		}
		t.Logf("%v, settled by the other agents %v after the kill", outcome, time.Since(killed).Round(time.Millisecond))
		w.nothingPrepared(*settleLimit)
		for i, kind := range databases {
			if found := w.hasMark(kind, id); found != (outcome == pb.Outcome_COMMIT) {
				t.Errorf("%s: the mark of %s: %v", kind, id, found)
			}
			w.Restart(w.Participants[kind].Process)
			if err := others[i].Stop(*settleLimit); err != nil { // deregisters its endpoint
				t.Error(err)
			}
		}
		endpoints(1)
	}
}
