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
	"github.com/concordat-tx/concordat/test/cluster"
)

// window is a part of the life of a branch in which something may be killed.
type window struct {
	name string
	// point is where the agents are held then, or, with blocks, before.
	point string
	// blocks makes what keeps a statement in a database from ending, in the transaction
	// of that id; nil if the agents themselves are held.
	blocks func(t testing.TB, id string) map[string]block
	// asksKV: the agents are not held, and the KV participant has not voted.
	asksKV bool
	// listed: the databases list the branches as prepared then.
	listed bool
	// decided: the transaction commits, whatever is killed.
	decided bool
}

// windows are all that a branch goes through.
var windows = []window{
	{name: "before BEGIN", point: "participant.prepare.receive.after"},
	{name: "working, not prepared", point: "participant.prepared.write.before"},
	{name: "PREPARE in flight", point: "participant.prepared.write.before", blocks: func(_ testing.TB, id string) map[string]block {
		return map[string]block{pg: slowTrigger{id}, maria: &backupLock{verb: "XA PREPARE"}}
	}},
	{name: "prepared, vote not sent", point: "participant.prepared.write.after", listed: true},
	{name: "voted, decision unknown", asksKV: true, listed: true, decided: true},
	{name: "finish in flight", point: "participant.settled.write.before", listed: true, decided: true, blocks: func(t testing.TB, _ string) map[string]block {
		return map[string]block{pg: missingStandby{connect(t, pg, postgres.AdminDSN("postgres"))}, maria: &backupLock{verb: "XA COMMIT"}}
	}},
	{name: "finished, ack lost", point: "participant.commit.answer.before", decided: true},
}

// enter submits a transaction and returns when its branches in both databases are in the
// window. passed is to be called when the victims are dead, open when they are back.
func (win window) enter(w *world, id string, branches []*pb.Branch) (s *submission, passed, open func()) {
	w.T.Helper()
	nothing := func() {}
	if win.asksKV {
		return w.undecided(id, branches...), nothing, w.decide
	}
	for _, kind := range databases {
		w.hold(kind, win.point)
	}
	s = w.submit(w.Client, id, branches...)
	for _, kind := range databases {
		cluster.Eventually(w.T, cluster.Patience, "the branch of "+kind+" comes to "+win.point, func() bool {
			if w.has(kind, "held") && win.listed && win.blocks == nil && len(w.preparedOf(kind, id)) == 0 {
				w.hold(kind, win.point) // that write has failed, and the agent makes another one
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
	t, blocks := w.T, win.blocks(w.T, id)
	open = func() {
		for _, b := range blocks {
			b.open(t)
		}
	}
	for _, b := range blocks {
		b.close(t)
	}
	t.Cleanup(func() {
		if t.Failed() { // other tests have the same servers
			open()
		}
	})
	release()
	for kind, b := range blocks {
		cluster.Eventually(t, cluster.Patience, "a statement waits in "+kind, func() bool { return b.waits(t) })
	}
	return s, nothing, open
}

// TestWindows: both databases, both agents or the leader are killed with kill -9 in every
// window of the life of a branch. Money is constant, what clients are told is what the data
// say, and ten seconds after everything is back nothing is prepared and no transaction unsettled.
func TestWindows(t *testing.T) {
	w := newWorld(t)
	w.changeLeader()
	vaults[pg].execute(t, gates...)
	other, err := w.Cluster.Cluster.Client() // a second client, of whom the same must hold
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = other.Close() })
	l := newLoad(w)
	settled := map[string][]time.Duration{}
	for _, win := range windows {
		for _, victims := range []string{"server", "agent", "leader"} {
			t.Run(win.name+", kill of the "+victims, func(t *testing.T) {
				l.w = &world{w.For(t)}
				settled[victims] = append(settled[victims], l.cross(win, victims, []*client.Client{w.Client, other}))
			})
			if t.Failed() {
				return
			}
		}
	}
	for _, victims := range slices.Sorted(maps.Keys(settled)) {
		list := slices.Sorted(slices.Values(settled[victims]))
		t.Logf("kill of the %s, %d times: all branches and transactions are settled a median of %v, at most %v, after the return",
			victims, len(list), list[len(list)/2], list[len(list)-1])
	}
}

// cross kills the victims in the window, and demands that all is well soon
// after their return. It returns when that was.
func (l *load) cross(win window, kind string, clients []*client.Client) time.Duration {
	w := l.w
	w.T.Helper()
	ids := []string{fmt.Sprintf("first-%03d", len(l.postings)), fmt.Sprintf("second-%03d", len(l.postings))}
	began := time.Now()
	first, passed, open := win.enter(w, ids[0], l.entries(ids[0], 0))
	for _, database := range databases {
		if found := len(w.preparedOf(database, ids[0])) == 1; found != win.listed {
			w.T.Errorf("in the window the branch in %s is listed: %v", database, found)
		}
	}
	second := w.submit(clients[1], ids[1], l.entries(ids[1], 1)...)
	victims := slices.DeleteFunc(w.victims(), func(v *victim) bool { return !strings.HasPrefix(v.name, kind) })
	for _, v := range victims {
		if err := v.kill(); err != nil {
			w.T.Fatal(err)
		}
	}
	passed()
	// What is late comes when an agent is there again, and what was decided while it is not.
	early := kind == "agent" && win.decided
	if early {
		open()
	}
	for _, v := range victims {
		if err := v.back(); err != nil {
			w.T.Fatal(err)
		}
	}
	if !early {
		open()
	}
	back := time.Now()
	w.nothingPrepared(settles)
	for i, s := range []*submission{first, second} {
		l.outcomes[ids[i]] = l.outcomeOf(ids[i], s)
		cluster.Eventually(w.T, settles-time.Since(back), ids[i]+" is settled", func() bool {
			r, err := clients[1-i].Get(cluster.Within(w.T, 5*time.Second), &pb.GetRequest{Id: ids[i]})
			return err == nil && (r.GetState() == pb.State_STATE_COMMITTED || r.GetState() == pb.State_STATE_ABORTED) &&
				len(r.GetPending()) == 0 && r.GetOutcome() == l.outcomes[ids[i]] && !r.GetNeedsOperator()
		})
	}
	w.nothingPrepared(settles - time.Since(back))
	took := time.Since(back).Round(time.Millisecond)
	w.T.Logf("%v and %v, settled %v after the return; %v in all", l.outcomes[ids[0]], l.outcomes[ids[1]], took, time.Since(began).Round(time.Millisecond))
	if o := l.outcomes[ids[0]]; (win.decided || kind == "leader") && o != pb.Outcome_COMMIT {
		w.T.Errorf("%s came to %v", ids[0], o)
	}
	l.compare()
	w.Reachable(3)
	return took
}

// entries move two from the KV, one to each database.
func (l *load) entries(id string, account int) (branches []*pb.Branch) {
	l.postings[id] = []posting{{pg, account, 1}, {maria, account, 1}, {kv, account, -2}}
	for _, p := range l.postings[id] {
		branches = append(branches, entry(p.kind, id, p.account, p.delta))
	}
	return branches
}

// outcomeOf is what a client was told, or learned by the id.
func (l *load) outcomeOf(id string, s *submission) pb.Outcome {
	l.w.T.Helper()
	<-s.done
	r, err := s.r, s.err
	if u, ok := errors.AsType[*rpc.UnknownOutcome](err); ok {
		r, err = l.learn(u)
	}
	if err != nil || r.GetOutcome() == pb.Outcome_OUTCOME_UNSPECIFIED {
		l.w.T.Fatalf("%s came to %v, %v", id, r, err)
	}
	return r.GetOutcome()
}
