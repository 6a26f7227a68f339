package inprocess

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

func (env *testEnv) info(name string) *pb.ParticipantInfo {
	env.t.Helper()
	list, err := env.client.ListParticipants(env.ctx())
	i := slices.IndexFunc(list, func(p *pb.ParticipantInfo) bool { return p.GetName() == name })
	if err != nil || i < 0 {
		env.t.Fatalf("%s in the registry: %v, %v", name, list, err)
	}
	return list[i]
}

// awaitReachable waits until the leader's probe has found the participant up.
func (env *testEnv) awaitReachable(name string) {
	env.t.Helper()
	env.waitUntil("the leader reaches "+name, func() bool { return env.info(name).GetReachable() })
}

func (env *testEnv) awaitRemoved(name string) {
	env.t.Helper()
	env.waitUntil("it is removed", func() bool { return env.info(name).GetState() == "removed" })
}

func (env *testEnv) remove(name string, giveUp bool) *pb.ParticipantInfo {
	env.t.Helper()
	p, err := env.client.RemoveParticipant(env.ctx(), &pb.RemoveParticipantRequest{Name: name, GiveUp: giveUp})
	if err != nil || p.GetState() != "draining" && !giveUp {
		env.t.Fatalf("%v, %v", p, err)
	}
	return p
}

// A participant that is being removed accepts no new transactions, and is removed once its last branch is
// settled. It can be registered again.
func TestRemoveDrains(t *testing.T) {
	testgroup.Race(t)
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "leaving", "q")
		leaving := env.participants["leaving"]
		gate := leaving.hold(prepare, nil)
		end := env.submitAsync(request("b1", pb.Wait_COMPLETED, branch("leaving", add("x", 1)), branch("q", add("x", 1))))
		env.waitUntil("it runs", gate.occupied)
		if _, err := env.client.Get(env.ctx(), &pb.GetRequest{Id: "b1"}); err != nil { // its Begin may still wait for a log entry
			t.Errorf("Get of a running transaction: %v", err)
		}
		if p := env.remove("leaving", false); p.GetUnfinished() != 1 {
			t.Errorf("it is %v", p)
		}
		late := request("b2", pb.Wait_COMPLETED, branch("leaving", add("x", 1)))
		_, err := env.client.Submit(env.ctx(), late)
		if e := env.wantError(err, rpc.ReasonParticipantDraining); e.Participant != "leaving" {
			t.Errorf("the error names %q", e.Participant)
		}
		gate.release()
		env.awaitOutcome(end, pb.Outcome_COMMIT)
		env.awaitRemoved("leaving")
		_, err = env.client.Submit(env.ctx(), late)
		env.wantError(err, rpc.ReasonParticipantDraining, "removed")
		env.register("leaving", leaving, false)
		env.mustCommit(late)
		env.awaitIdle()
		leaving.wantValue("x", "2")
		_, err = env.client.RemoveParticipant(env.ctx(), &pb.RemoveParticipantRequest{Name: "missing"})
		env.wantError(err, rpc.ReasonParticipantUnknown)
	})
}

// Giving up a lost participant finishes its transaction and raises an alert, which survives failovers until it is
// acknowledged. If the participant returns after all, it still learns the decision.
func TestGiveUp(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3}, "lost", "q")
		lost := env.participants["lost"]
		gate := lost.hold(commit, nil)
		env.mustCommit(request("b1", pb.Wait_DECIDED, branch("lost", add("x", 1)), branch("q", add("x", 1))))
		env.waitUntil("the decision has come", gate.occupied)
		lost.stop()
		env.remove("lost", false)
		env.remove("lost", true)
		env.awaitRemoved("lost")
		alerted := func() bool {
			return slices.Equal(env.alert("needs_operator", "lost").GetTransactions(), []string{"b1"})
		}
		env.waitUntil("an operator is alerted", alerted)
		env.crashLeader()
		env.waitUntil("an operator is alerted by the next leader", alerted)
		r, err := env.client.Get(env.ctx(), &pb.GetRequest{Id: "b1"})
		if err != nil || !r.GetNeedsOperator() || r.GetOutcome() != pb.Outcome_COMMIT || r.GetBranches()[0].GetSettled() != pb.Settled_GIVEN_UP {
			t.Errorf("%v, %v", r, err)
		}
		if _, err := env.client.Resolve(env.ctx(), &pb.ResolveRequest{Id: "b1", Acknowledge: true}); err != nil {
			t.Error(err)
		}
		env.waitUntil("the alert is resolved", func() bool { return env.alert("needs_operator", "lost") == nil })
		lost.start()
		env.awaitIdle()
		lost.wantValue("x", "1")
	})
}

// Restored data, or a process started under another participant's name, has a different incarnation. It cannot
// register or vote until an operator accepts it.
func TestOtherIncarnation(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "p")
		p := env.participants["p"]
		commits := 0
		submit := func(wait pb.Wait) *pb.SubmitRequest {
			commits++
			return request(fmt.Sprintf("b%d", commits), wait, branch("p", add("x", 1)))
		}
		env.mustCommit(submit(pb.Wait_COMPLETED))
		env.awaitIdle()
		before := env.info("p")
		wantRejected := func(at *testParticipant) {
			env.t.Helper()
			_, err := env.client.AddParticipant(env.ctx(), &pb.AddParticipantRequest{Name: "p", Endpoints: []string{at.address}})
			env.wantError(err, rpc.ReasonWrongIncarnation, "participants accept p --accept-loss")
			if now := env.info("p"); now.GetIncarnation() != before.GetIncarnation() || !slices.Equal(now.GetEndpoints(), before.GetEndpoints()) || now.GetPendingIncarnation() == "" {
				t.Errorf("it is %v, was %v", now, before)
			}
		}
		env.step("by mistake", func() {
			other := env.newParticipant("impostor", func(c *agent.Config) { c.Name = "p" })
			other.start()
			wantRejected(other)
			env.mustCommit(submit(pb.Wait_COMPLETED))
			if len(other.received) > 0 {
				t.Errorf("the impostor received requests: %v", other.received)
			}
			env.register("p", p, false)
			if now := env.info("p"); now.GetState() != "active" || now.GetPendingIncarnation() != "" {
				t.Errorf("it is %v", now)
			}
		})
		env.step("restored", func() {
			env.awaitIdle()
			p.stop()
			restored, err := kv.Open(env.ctx(), kv.Options{Name: "p", Dir: p.path, Work: kv.Operations, NewIncarnation: true})
			env.must(err)
			env.must(restored.Close())
			p.start()
			// Wait only for the decision: the Rollback cannot be delivered to the wrong incarnation.
			env.mustAbort(submit(pb.Wait_DECIDED), pb.Reason_INCARNATION, "p")
			wantRejected(p)
			env.mustAbort(submit(pb.Wait_DECIDED), pb.Reason_INCARNATION, "p")
			accept := &pb.AddParticipantRequest{Name: "p", Endpoints: []string{p.address}, AcceptIncarnation: true}
			if now, err := env.client.AddParticipant(env.ctx(), accept); err != nil || now.GetIncarnation() == before.GetIncarnation() || now.GetPendingIncarnation() != "" {
				t.Errorf("it is %v, %v", now, err)
			}
			env.waitUntil("it gets work again", func() bool { // after the leader's next probe
				return (<-env.submitAsync(submit(pb.Wait_COMPLETED))).GetOutcome() == pb.Outcome_COMMIT
			})
			env.awaitIdle()
			p.wantValue("x", "3")
		})
	})
}

// problemAt returns the problem that ListParticipants reports for an endpoint of p.
func (env *testEnv) problemAt(endpoint string) string {
	env.t.Helper()
	for _, e := range env.info("p").GetEndpointStates() {
		if e.GetAddress() == endpoint {
			return e.GetProblem()
		}
	}
	return "not registered"
}

// Another participant reuses a stopped process's address, as happens with Kubernetes pods. Every leader skips
// that endpoint and reports who serves it. While there is no other endpoint, transactions wait.
func TestAddressGoesToAnotherParticipant(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3}, "p")
		p := env.participants["p"]
		stranger := env.newParticipant("q", nil)
		p.stop()
		stranger.address = p.address
		stranger.start()
		end := env.submitAsync(request("b0", pb.Wait_COMPLETED, branch("p", add("x", 1))))
		env.waitUntil("the transaction shows why it waits", func() bool {
			r, err := env.client.Get(env.ctx(), &pb.GetRequest{Id: "b0"})
			return err == nil && strings.Contains(fmt.Sprint(r), `is participant`)
		})
		p.address = env.network.newAddress()
		p.start()
		env.register("p", p, true)
		env.awaitOutcome(end, pb.Outcome_COMMIT)
		// Joining removed the stranger's address. Register it again by briefly running p there.
		stranger.stop()
		old := p.address
		p.restartAt(stranger.address)
		env.register("p", p, true)
		p.restartAt(old)
		stranger.start()
		for i := range 2 {
			env.mustCommit(request(fmt.Sprintf("b%d", i+1), pb.Wait_COMPLETED, branch("p", add("x", 1))))
			env.waitUntil("the list names the stranger", func() bool { return env.problemAt(stranger.address) == `is participant "q"` })
			env.waitUntil("p answers at its own address", func() bool { return env.info("p").GetReachable() && env.problemAt(p.address) == "" })
			env.crashLeader()
			env.startNodes()
		}
		env.awaitIdle()
		p.wantValue("x", "3")
	})
}

// The leader skips an endpoint at which another process answers, and raises an alert until it is replaced.
func TestStaleEndpoint(t *testing.T) {
	t.Parallel()
	for problem, newStranger := range map[string]func(*testEnv) *testParticipant{
		"is participant": func(env *testEnv) *testParticipant { return env.newParticipant("q", nil) },
		"has other data": func(env *testEnv) *testParticipant {
			return env.newParticipant("impostor", func(c *agent.Config) { c.Name = "p" })
		},
		"belongs to cluster": func(env *testEnv) *testParticipant {
			other := newEnv(env.t, options{network: env.network}, "p")
			other.mustCommit(request("bind", pb.Wait_COMPLETED, branch("p", add("y", 1))))
			other.participants["p"].stop()
			return other.participants["p"]
		},
	} {
		t.Run(problem, func(t *testing.T) {
			t.Parallel()
			inVirtualTime(t, func(t *testing.T) {
				env := newEnv(t, options{node: func(c *node.Config) { c.AlertAfter = 100 * time.Millisecond }}, "p")
				p := env.participants["p"]
				stranger := newStranger(env)
				stranger.address = p.address
				p.restartAt(env.network.newAddress())
				env.register("p", p, true)
				stranger.start()
				env.waitUntil("an alert says why", func() bool { return strings.Contains(env.alert("stale_endpoint", "p").GetSummary(), problem) })
				if action := env.alert("stale_endpoint", "p").GetAction(); strings.Contains(action, "--accept-loss") != (problem == "has other data") {
					t.Errorf("only other data can be accepted, but the advice is %q", action)
				}
				env.mustCommit(request("b", pb.Wait_COMPLETED, branch("p", add("x", 1))))
				p.wantValue("x", "1")
				env.register("p", p, false)
				env.waitUntil("the alert ends", func() bool { return env.alert("stale_endpoint", "p") == nil })
			})
		})
	}
}

// Killed agents leave their endpoints registered. These are pruned when the list is full.
func TestDeadEndpointsArePruned(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "p")
		p := env.participants["p"]
		for range fsm.MaxEndpoints + 2 {
			p.restartAt(env.network.newAddress())
			env.waitUntil("it is registered", func() bool {
				_, err := env.client.AddParticipant(env.ctx(), &pb.AddParticipantRequest{Name: "p", Endpoints: []string{p.address}, Join: true})
				if err != nil && !strings.Contains(err.Error(), "at most 16") {
					t.Fatal(err)
				}
				return err == nil
			})
		}
		env.mustCommit(request("b1", pb.Wait_COMPLETED, branch("p", add("x", 1))))
	})
}

// sharedStore imitates a database that several processes can serve.
type sharedStore struct{ kv.Store }

func (sharedStore) Census(context.Context) (*pb.CensusResponse, error) { return nil, nil }
func (sharedStore) Diagnose(context.Context) ([]*pb.Finding, error)    { return nil, nil }

// A process that serves shared data deregisters its endpoint when it stops. The last endpoint remains until
// another process registers.
func TestStoppedProcessLeavesTheRegistry(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		store, err := kv.Open(env.ctx(), kv.Options{Name: "p", Dir: filepath.Join(t.TempDir(), "p.db"), Work: kv.Operations})
		env.must(err)
		defer store.Close()
		serve := func() (endpoint string, stop func()) {
			endpoint = env.network.newAddress()
			ctx, cancel := context.WithCancel(t.Context())
			ended := make(chan error, 1)
			go func() {
				ended <- agent.Serve(ctx, agent.Service{
					Config: agent.Config{Name: "p", ResourceManager: sharedStore{store}}, Nodes: env.addresses(),
					Listener: env.network.Listen(endpoint), Dial: []rpc.DialOption{rpc.WithDialer(env.network.dialer("p"))},
				})
			}()
			env.waitUntil("it is registered", func() bool {
				list, err := env.client.ListParticipants(env.ctx())
				return err == nil && len(list) == 1 && slices.Contains(list[0].GetEndpoints(), endpoint)
			})
			return endpoint, func() {
				cancel()
				env.must(<-ended)
			}
		}
		last, stopLast := serve()
		other, stopOther := serve()
		stopOther()
		if got := env.info("p").GetEndpoints(); slices.Contains(got, other) {
			t.Errorf("the stopped process %s is still among %v", other, got)
		}
		stopLast()
		if got := env.info("p").GetEndpoints(); !slices.Contains(got, last) {
			t.Errorf("registered at %v, want %v", got, last)
		}
		next, stopNext := serve()
		env.waitUntil("only the next process is registered", func() bool { return slices.Equal(env.info("p").GetEndpoints(), []string{next}) })
		env.mustCommit(request("b1", pb.Wait_COMPLETED, branch("p", add("x", 1))))
		stopNext()
	})
}
