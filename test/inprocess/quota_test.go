package inprocess

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

// tenant grants a client all participants, and returns its connection to node i.
func (env *testEnv) tenant(name string, i int) pb.CoordinatorClient {
	id := auth.Client.Named(name)
	_, err := env.client.SetGrant(env.ctx(), &pb.Grant{Identity: id.String(), IdPrefix: name + "-", Participants: []string{"*"}})
	env.must(err)
	conn := env.dial(env.members[i].address, id)
	env.t.Cleanup(func() { _ = conn.Close() })
	return pb.NewCoordinatorClient(conn)
}

// One identity gets nearly all of each limit, and then another is still admitted. The share belongs to the identity,
// whichever node, protocol or credential it uses, and the next leader knows it.
func TestShareOfTransactions(t *testing.T) {
	t.Parallel()
	const limit, share = 34, 32
	work := func(name string, i int) *pb.SubmitRequest {
		id := fmt.Sprintf("%s-%02d", name, i)
		return request(id, pb.Wait_DECIDED, branch("p", put(id, fmt.Sprintf("%010000d", 0))))
	}
	for flag, lower := range map[string]func(*node.Config){
		"--max-in-flight)": func(c *node.Config) { c.Limits.InFlight = limit },
		"--max-in-flight-bytes": func(c *node.Config) {
			c.Limits.InFlightBytes = limit * len(work("ann", 0).GetBranches()[0].GetPayload())
		},
		"--max-active)":       func(c *node.Config) { c.Limits.Active = limit },
		"--max-active-at-one": func(c *node.Config) { c.Limits.ActiveAtOne = limit },
	} {
		t.Run(flag, func(t *testing.T) {
			t.Parallel()
			inVirtualTime(t, func(t *testing.T) {
				o := options{node: lower}
				if flag == "--max-in-flight)" { // the other limits do not count a transaction while its call to a participant fails
					o.nodes = 3
				}
				env := newEnv(t, o, "p")
				entry := func() int { return max(env.follower(), 0) }
				gate := env.participants["p"].hold(prepare, nil)
				ann := env.tenant("ann", entry())
				awaitUnfinished := func(want int) {
					env.waitUntil(fmt.Sprint(want, " are unfinished"), func() (reached bool) {
						env.view(env.leader(), func(m *fsm.Machine) { reached = m.UnfinishedCount() == want })
						return reached
					})
				}
				for i := range share {
					go ann.Submit(env.ctx(), work("ann", i))
				}
				awaitUnfinished(share)
				if o.nodes > 1 {
					env.crashLeader()
				}
				_, err := env.tenant("ann", entry()).Submit(env.ctx(), work("ann", share))
				env.wantError(err, rpc.ReasonOverloaded, "client/ann has reached its share", flag)
				token, err := env.client.CreateToken(env.ctx(), &pb.CreateTokenRequest{Identity: "client/ann"})
				env.must(err)
				cluster.RequestWith(env.ctx(), env.http, http.MethodPost, "https://"+env.members[entry()].cfg.HTTPAdvertise+"/v1/transactions",
					http.Header{"Authorization": {"Bearer " + token.GetSecret()}}, cluster.Body("ann-http", branch("p", get("k")))).
					Expect(t, http.StatusTooManyRequests, "client/ann has reached its share")

				go env.tenant("bob", entry()).Submit(env.ctx(), work("bob", 0))
				awaitUnfinished(share + 1)
				gate.release()
				env.awaitIdle()
				for _, r := range []*pb.SubmitRequest{work("bob", 0), work("ann", share)} {
					env.waitUntil(r.GetId()+" commits", func() bool {
						resp, _ := env.tenant(r.GetId()[:3], entry()).Submit(env.ctx(), r)
						return resp.GetOutcome() == pb.Outcome_COMMIT
					})
				}
			})
		})
	}
}

// Calls that wait cost memory, even if they all wait for one transaction. They do not fill the connection over which a
// follower forwards the calls of other identities.
func TestShareOfCalls(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3}, "slow", "p")
		gate := env.participants["slow"].hold(prepare, nil)
		follower := env.follower()
		defer gate.release()
		ann, bob := env.tenant("ann", follower), env.tenant("bob", follower)
		ctx := env.ctx()
		errs := make(chan error, rpc.DefaultMaxStreams)
		for range rpc.DefaultMaxStreams {
			go func() {
				_, err := ann.Submit(ctx, request("ann-1", pb.Wait_DECIDED, branch("slow", add("x", 1))))
				errs <- err
			}()
		}
		env.wantError(<-errs, rpc.ReasonOverloaded, "client/ann has reached its share", "calls in progress")
		if r, err := bob.Submit(ctx, request("bob-1", pb.Wait_DECIDED, branch("p", add("x", 1)))); r.GetOutcome() != pb.Outcome_COMMIT {
			t.Errorf("%v, %v", r, err)
		}
	})
}

// The ids that one client submits or aborts push only its own out of the retention.
func TestShareOfIDs(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{node: func(c *node.Config) { c.Retention = node.Retention{Age: time.Hour, Count: 2, Outcomes: 8} }}, "p")
		ann, bob := env.tenant("ann", 0), env.tenant("bob", 0)
		pay := func() {
			_, err := bob.Submit(env.ctx(), request("bob-1", pb.Wait_COMPLETED, branch("p", add("paid", 100))))
			env.must(err)
			env.awaitIdle()
		}
		pay()
		_, err := bob.Abort(env.ctx(), &pb.AbortRequest{Id: "bob-2"})
		env.must(err)
		aborts := 0
		env.waitUntil("ann has used her share", func() bool {
			aborts++
			_, err = ann.Abort(env.ctx(), &pb.AbortRequest{Id: fmt.Sprint("ann-a", aborts)})
			return rpc.ReasonOf(err) == rpc.ReasonOverloaded
		})
		for i := range 15 {
			req := request(fmt.Sprint("ann-s", i), pb.Wait_COMPLETED, branch("p", add("x", 1)))
			if _, err = ann.Submit(env.ctx(), req); rpc.ReasonOf(err) != rpc.ReasonOverloaded {
				t.Fatalf("a new id beyond the share: %v", err)
			}
			env.view(0, func(m *fsm.Machine) { req.Since = new(m.Index()) }) // a retry with it cannot run twice
			_, err = ann.Submit(env.ctx(), req)
			env.must(err)
		}
		env.waitUntil("the retention is enforced", func() (done bool) {
			env.view(0, func(m *fsm.Machine) { done = m.FinishedCount()+m.OutcomeCount() == 10 })
			return done
		})
		pay()
		env.participants["p"].wantValue("paid", "100")
		_, err = bob.Get(env.ctx(), &pb.GetRequest{Id: "bob-2"})
		env.must(err)
		_, err = bob.Abort(env.ctx(), &pb.AbortRequest{Id: "bob-3"})
		env.must(err)
	})
}
