package databases

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// window is a stage in the life of a branch during which a process is killed.
type window struct {
	name     string
	point    string // the failpoint at which the agents are held
	awaitsKV bool   // instead of holding the agents, delay the KV store's vote
	listed   bool   // the databases list the branches as prepared
	decided  bool   // the transaction must commit, whichever process is killed
	// blocks, if set, returns gates that hold the branches in the databases after point.
	blocks func(t testing.TB, id string) map[string]gate
}

var windows = []window{
	{name: "before BEGIN", point: "participant.prepare.receive.after"},
	{name: "working, not prepared", point: "participant.prepared.write.before"},
	{name: "PREPARE in flight", point: "participant.prepared.write.before", blocks: func(_ testing.TB, id string) map[string]gate {
		return map[string]gate{pg: slowTrigger{id}, maria: &backupLock{verb: "XA PREPARE"}}
	}},
	{name: "prepared, vote not sent", point: "participant.prepared.write.after", listed: true},
	{name: "voted, decision unknown", awaitsKV: true, listed: true, decided: true},
	{name: "finish in flight", point: "participant.settled.write.before", listed: true, decided: true, blocks: func(t testing.TB, _ string) map[string]gate {
		return map[string]gate{pg: missingStandby{connect(t, pg, postgres.AdminDSN("postgres"))}, maria: &backupLock{verb: "XA COMMIT"}}
	}},
	{name: "finished, ack lost", point: "participant.commit.answer.before", decided: true},
}

// reach submits a transaction and returns when both SQL branches are in the window. Call afterKill once the
// victims are dead, and open once they have restarted.
func (win window) reach(w *fixture, id string, branches []*pb.Branch) (s *submission, afterKill, open func()) {
	w.T.Helper()
	nothing := func() {}
	if win.awaitsKV {
		return w.undecided(id, branches...), nothing, w.decide
	}
	for _, kind := range databases {
		w.hold(kind, win.point)
	}
	s = w.submit(w.Client, id, branches...)
	for _, kind := range databases {
		eventually.True(w.T, "the branch of "+kind+" reaches "+win.point, func() bool {
			if w.has(kind, "held") && win.listed && win.blocks == nil && len(w.preparedOf(kind, id)) == 0 {
				w.hold(kind, win.point) // that write failed; hold the retry
			}
			return w.has(kind, "held")
		})
	}
	release := func() {
		for _, kind := range databases {
			if w.Participants[kind].Running() {
				w.hold(kind, "")
			}
		}
	}
	if win.blocks == nil {
		return s, release, nothing
	}
	t := w.T
	blocks := win.blocks(w.T, id)
	open = func() {
		for _, b := range blocks {
			b.open(t)
		}
	}
	for _, b := range blocks {
		b.close(t)
	}
	t.Cleanup(func() {
		if t.Failed() { // later tests share the servers
			open()
		}
	})
	release()
	for kind, b := range blocks {
		eventually.True(t, "a statement waits in "+kind, func() bool { return b.waits(t) })
	}
	return s, nothing, open
}

// Both databases, both agents or the leader are killed in every window. The data matches the reported outcomes,
// and everything is settled within settleLimit of the restart.
func TestWindows(t *testing.T) {
	testgroup.Settlement(t)
	w := newFixture(t)
	w.changeLeader()
	dbs[pg].execute(t, gateSchema...)
	other, err := w.Cluster.Cluster.Client()
	must(t, err)
	t.Cleanup(func() { _ = other.Close() })
	l := newLoad(w, kv, pg, maria)
	settled := map[string][]time.Duration{}
	for _, win := range windows {
		for _, victims := range []string{"server", "agent", "leader"} {
			t.Run(win.name+", kill of the "+victims, func(t *testing.T) {
				l.w = &fixture{w.For(t)}
				settled[victims] = append(settled[victims], l.killIn(win, victims, []*client.Client{w.Client, other}))
			})
			if t.Failed() {
				return
			}
		}
	}
	for _, victims := range slices.Sorted(maps.Keys(settled)) {
		list := slices.Sorted(slices.Values(settled[victims]))
		t.Logf("kill of the %s, %d times: all branches and transactions are settled a median of %v, at most %v, after the restart",
			victims, len(list), list[len(list)/2], list[len(list)-1])
	}
}

// killIn kills the victims in the window and checks the result. It returns the time from restart to settlement.
func (l *load) killIn(win window, kind string, clients []*client.Client) time.Duration {
	w := l.w
	w.T.Helper()
	numbers := []int{l.NextNumber(), l.NextNumber()} // of different accounts
	ids := []string{fmt.Sprintf("first-%06d", numbers[0]), fmt.Sprintf("second-%06d", numbers[1])}
	start := time.Now()
	first, afterKill, open := win.reach(w, ids[0], l.markedBranches(ids[0], numbers[0]))
	for _, database := range databases {
		if found := len(w.preparedOf(database, ids[0])) == 1; found != win.listed {
			w.T.Errorf("in the window the branch in %s is listed: %v", database, found)
		}
	}
	second := w.submit(clients[1], ids[1], l.markedBranches(ids[1], numbers[1])...)
	victims := slices.DeleteFunc(w.victims(), func(v *victim) bool { return !strings.HasPrefix(v.name, kind) })
	for _, v := range victims {
		must(w.T, v.kill())
	}
	afterKill()
	// Let a blocked commit complete while the agent is down, but a blocked prepare only after its restart.
	early := kind == "agent" && win.decided
	if early {
		open()
	}
	for _, v := range victims {
		must(w.T, v.restart())
	}
	if !early {
		open()
	}
	back := time.Now()
	w.nothingPrepared(*settleLimit)
	var outcomes [2]pb.Outcome
	for i, s := range []*submission{first, second} {
		outcomes[i] = w.outcomeOf(ids[i], s)
		l.record(numbers[i], ids[i], outcomes[i])
		eventually.Within(w.T, *settleLimit-time.Since(back), ids[i]+" is settled", func() bool {
			r, err := clients[1-i].Get(within(w.T), &pb.GetRequest{Id: ids[i]})
			return err == nil && (r.GetState() == pb.State_STATE_COMMITTED || r.GetState() == pb.State_STATE_ABORTED) &&
				len(r.GetPending()) == 0 && r.GetOutcome() == outcomes[i] && !r.GetNeedsOperator()
		})
	}
	w.nothingPrepared(*settleLimit - time.Since(back))
	took := time.Since(back).Round(time.Millisecond)
	w.T.Logf("%v and %v, settled %v after the restart; %v in all", outcomes[0], outcomes[1], took, time.Since(start).Round(time.Millisecond))
	// The cluster may notice the restart before it decides. The votes from before are then conflicts (F2).
	votesExpired := kind == "server" && win.awaitsKV && first.r.GetReason().GetCode() == pb.Reason_CONFLICT
	if o := outcomes[0]; (win.decided || kind == "leader") && o != pb.Outcome_COMMIT && !votesExpired {
		w.T.Errorf("%s: outcome %v, want COMMIT", ids[0], o)
	}
	must(w.T, l.Audit(l.contents()))
	w.Reachable(3)
	return took
}

// markedBranches returns the branches of a transfer that also writes a mark, by which slowTrigger recognizes it.
func (l *load) markedBranches(id string, number int) []*pb.Branch {
	return []*pb.Branch{l.branch(pg, number, marking(pg, id)), l.branch(maria, number, marking(maria, id)), l.branch(kv, number)}
}

// outcomeOf waits for s and returns its outcome, resolving it by id if it is unknown.
func (w *fixture) outcomeOf(id string, s *submission) pb.Outcome {
	w.T.Helper()
	<-s.done
	r := s.r
	err := s.err
	if u, ok := errors.AsType[*rpc.UnknownOutcome](err); ok {
		r, err = w.Client.Abort(within(w.T), &pb.AbortRequest{Id: u.ID, Since: &u.Since})
	}
	if err != nil || r.GetOutcome() == pb.Outcome_OUTCOME_UNSPECIFIED {
		w.T.Fatalf("%s has no outcome: %v, %v", id, r, err)
	}
	return r.GetOutcome()
}
