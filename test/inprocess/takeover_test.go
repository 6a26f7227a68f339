package inprocess

import (
	"context"
	"maps"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// hostedDatabase is an agent.Spec for a database whose agents run in the nodes.
type hostedDatabase struct {
	*appdb.Server
	logins, binds atomic.Int64
}

func (db *hostedDatabase) Summary() string { return "" }

func (db *hostedDatabase) Open(context.Context, string) (agent.Store, error) {
	return countingConn{appdb.Connect(db.Server), db}, nil
}

type countingConn struct {
	*appdb.Conn
	db *hostedDatabase
}

func (countingConn) Close() error { return nil }

func (c countingConn) Bind(ctx context.Context, b resource.Binding) error {
	c.db.binds.Add(1)
	return c.Conn.Bind(ctx, b)
}

func (c countingConn) ListInstances(ctx context.Context, req *pb.ListInstancesRequest) (*pb.ListInstancesResponse, error) {
	if req.GetReconnect() {
		c.db.logins.Add(1)
	}
	return c.Conn.ListInstances(ctx, req)
}

func newHostingEnv(t *testing.T) (*testEnv, *hostedDatabase) {
	bank := &hostedDatabase{Server: appdb.NewServer("bank")}
	env := newEnv(t, options{nodes: 3, node: func(c *node.Config) {
		c.Agents = &agent.Host{}
		c.Agents.Set(map[string]agent.Spec{"bank": bank})
	}})
	env.waitUntil("bank is admitted", bank.Admitted)
	elapse(5 * time.Second)
	return env, bank
}

// Only the agent in use finds the orphans of an idle database, so doctor and the console must ask that one.
func TestOperatorAsksTheAgentInUse(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env, bank := newHostingEnv(t)
		for _, endpoint := range env.info("bank").GetEndpoints() {
			leader, _ := rpc.SplitEndpoint(endpoint)
			_, err := env.client.TransferLeadership(env.ctx(), leader)
			env.must(err)
			elapse(time.Minute)

			_, err = bank.PrepareBranch("orphan-"+leader, "run00001", 10*time.Second)
			env.must(err)
			elapse(5 * time.Second)
			if d, err := env.client.DescribeParticipant(env.ctx(), "bank"); d.GetPrepared() != 1 {
				t.Errorf("while %s leads, %d branches are reported as prepared: %v", leader, d.GetPrepared(), err)
			}
		}
	})
}

func TestNewLeaderDefersIdleDatabases(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env, bank := newHostingEnv(t)
		changeLeader := func() {
			_, err := env.client.TransferLeadership(env.ctx(), "")
			env.must(err)
			env.leader()
		}

		env.step("the database gets no login and no write at first, and then the whole survey", func() {
			bank.logins.Store(0)
			bank.binds.Store(0)
			changeLeader()
			if elapse(200 * time.Millisecond); bank.logins.Load()+bank.binds.Load() > 0 {
				t.Errorf("%d logins and %d writes", bank.logins.Load(), bank.binds.Load())
			}
			if elapse(time.Second); bank.logins.Load() != 3 {
				t.Errorf("the survey has asked %d agents, want 3", bank.logins.Load())
			}
		})
		env.step("an operator does not see the deferred endpoints as unreachable", func() {
			changeLeader()
			for _, e := range env.info("bank").GetEndpointStates() {
				if e.GetProblem() != "" {
					t.Errorf("%s %s", e.GetAddress(), e.GetProblem())
				}
			}
		})
		env.step("a database that restarts together with the leader is checked and admitted", func() {
			epoch := bank.Row().Epoch
			bank.Restart()
			env.crashLeader()
			if elapse(2 * time.Second); !bank.Admitted() || bank.Row().Epoch <= epoch {
				t.Errorf("the row is %v, after epoch %d", bank.Row(), epoch)
			}
		})
	})
}

// A rehearsal of a restore starts with the configuration of a real node. Its agents must not take the real databases
// from the original cluster (P14).
func TestAgentInANodeDoesNotAttachToARestoredCluster(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		databases := map[string]agent.Spec{}
		restartWith := func(name string, restart func()) *hostedDatabase {
			db := &hostedDatabase{Server: appdb.NewServer(name)}
			databases[name] = db
			env.members[0].cfg.Agents = &agent.Host{}
			env.members[0].cfg.Agents.Set(maps.Clone(databases))
			restart()
			env.waitUntil(name+" is admitted", db.Admitted)
			return db
		}
		restart := func() {
			env.crashNodes()
			env.startNodes()
		}

		known := restartWith("known", restart)
		restore := env.takeBackup()
		later := restartWith("later", restart)
		restartWith("unused", restore) // no cluster can lose this one
		elapse(time.Minute)

		for _, db := range []*hostedDatabase{known, later} {
			if id, err := appdb.Connect(db.Server).Identity(env.ctx()); err != nil || id.Binding.Generation != 1 {
				t.Errorf("the database has the identity %+v, %v", id, err)
			}
		}
	})
}

// A new leader defers its probes and uses the agent in its own node, but first compares that agent's fence (P14).
func TestAgentInANodeRevealsAnOlderCopy(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		bank := &hostedDatabase{Server: appdb.NewServer("bank")}
		env := newEnv(t, options{node: func(c *node.Config) {
			c.Agents = &agent.Host{}
			c.Agents.Set(map[string]agent.Spec{"bank": bank})
		}})
		commit := func(id string) *pb.TransactionResponse {
			return env.mustCommit(request(id, pb.Wait_COMPLETED, &pb.Branch{Participant: "bank", Payload: []byte(id)}))
		}
		env.waitUntil("bank is admitted", bank.Admitted)
		restore := env.copyNodes()
		commit("lost")
		restore()
		env.startNodes()
		if g := env.generation(); g != 2 {
			t.Errorf("the leader serves in generation %d", g)
		}
	})
}
