package inprocess

import (
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// The tests of what follows when the agents of a database have disagreed about its server (F3).

// disagreementEnv has the database ledger with two separate agents. The address of one leads to a writable copy, which
// lacks no commit, so only F3 keeps the cluster from it.
type disagreementEnv struct {
	*applicationEnv
	primary, copied *appdb.Server
	right, wrong    *testParticipant
	wrongAddress    *appdb.Conn
}

func newDisagreementEnv(t *testing.T, o options) *disagreementEnv {
	env := &disagreementEnv{applicationEnv: newApplicationEnv(t, o)}
	env.dbs["ledger"] = appdb.New("ledger")
	env.primary, env.right = env.dbs["ledger"].Server, env.addLedgerAgent("right", env.dbs["ledger"])
	env.awaitAdmitted("ledger")

	env.copied = env.primary.Copy(0)
	env.wrongAddress = appdb.Connect(env.copied)
	env.wrong = env.addLedgerAgent("wrong", &appdb.DB{Server: env.copied, Conn: env.wrongAddress})
	elapse(2 * time.Second) // the registration is followed by a survey
	return env
}

func inDisagreement(t *testing.T, test func(*disagreementEnv)) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) { test(newDisagreementEnv(t, options{})) })
}

// shutDown ends an agent as SIGTERM does, so it leaves the registry.
func (env *disagreementEnv) shutDown(agent *testParticipant) {
	_, err := env.client.RemoveParticipant(env.ctx(), &pb.RemoveParticipantRequest{Name: "ledger", Endpoints: []string{agent.address}})
	env.must(err)
	agent.stop()
}

func (env *disagreementEnv) bringBack(agent *testParticipant) {
	agent.start()
	env.register("ledger", agent, true)
}

// replaceLeader restarts the node, so that only its log and snapshot remain.
func (env *disagreementEnv) replaceLeader() {
	env.crashNodes()
	env.startNodes()
	env.leader()
}

// wantNoTurn checks that the cluster begins no epoch, also after its 10 s for silent agents, and that the alert warns of the copy.
func (env *disagreementEnv) wantNoTurn(before *pb.DatabaseInfo) {
	env.t.Helper()
	elapse(25 * time.Second)
	if d := env.info("ledger").GetDatabase(); d.GetEpoch() != before.GetEpoch() || env.copied.Admitted() {
		env.t.Fatalf("the cluster has turned from %v to %v", before, d)
	}
	if a := env.alert("ambiguous_primary", "ledger"); !strings.Contains(a.GetSummary(), "may be a copy") || !strings.Contains(a.GetAction(), env.right.address) {
		env.t.Errorf("the alert is %v", a)
	}
}

// wantInUse checks that a server is admitted within a time, without a command, and that it commits.
func (env *disagreementEnv) wantInUse(server *appdb.Server, within time.Duration) {
	env.t.Helper()
	elapse(within)
	instance, _ := server.Instance()
	if d := env.info("ledger").GetDatabase(); d.GetInstance() != instance || !server.Admitted() {
		env.t.Fatalf("after %s the cluster uses %v, want %s", within, d, instance)
	}

	env.dbs["ledger"] = &appdb.DB{Server: server, Conn: env.dbs["ledger"].Conn}
	env.mustCommit(env.begin("on-"+strings.ReplaceAll(instance, "/", "-"), "ledger").request())
}

func TestDisagreementSurvivesTheLeader(t *testing.T) {
	for name, meanwhile := range map[string]func(*disagreementEnv){
		"the right agent is killed":   func(env *disagreementEnv) { env.right.stop() },
		"the right agent unregisters": func(env *disagreementEnv) { env.shutDown(env.right) },
		"the copy restarts too": func(env *disagreementEnv) {
			env.right.stop()
			env.copied.Restart()
		},
		"the wrong agent was away first, and returns at another address": func(env *disagreementEnv) {
			env.shutDown(env.wrong)
			elapse(5 * time.Second) // for a survey that reaches only the primary
			env.shutDown(env.right)
			env.addLedgerAgent("moved", &appdb.DB{Server: env.copied, Conn: appdb.Connect(env.copied)})
		},
	} {
		t.Run(name, func(t *testing.T) {
			inDisagreement(t, func(env *disagreementEnv) {
				env.awaitAlert("ambiguous_primary", "ledger")
				before := env.info("ledger").GetDatabase()
				meanwhile(env)
				env.replaceLeader()
				env.wantNoTurn(before)

				env.bringBack(env.right) // as the alert advises
				env.wantInUse(env.primary, 5*time.Second)
			})
		})
	}
}

func TestRollingRestartDoesNotEndADisagreement(t *testing.T) {
	inDisagreement(t, func(env *disagreementEnv) {
		second := env.addLedgerAgent("second", &appdb.DB{Server: env.primary, Conn: appdb.Connect(env.primary)})
		elapse(5 * time.Second)
		before := env.info("ledger").GetDatabase()

		// Two agents disagree while the second is away, and two agree while the wrong one is.
		env.shutDown(second)
		elapse(5 * time.Second)
		env.shutDown(env.wrong)
		env.bringBack(second)
		elapse(5 * time.Second)

		env.shutDown(second)
		env.shutDown(env.right)
		env.bringBack(env.wrong)
		env.wantNoTurn(before)
	})
}

func TestAgentThatReachesThePrimaryAndACopyIsNoWitness(t *testing.T) {
	inDisagreement(t, func(env *disagreementEnv) {
		env.addLedgerAgent("second", &appdb.DB{Server: env.primary, Conn: appdb.Connect(env.primary)})
		env.wrongAddress.Redirect(env.primary, env.copied)
		elapse(10 * time.Second)
		before := env.info("ledger").GetDatabase()

		env.primary.Stop()
		env.wantNoTurn(before)
	})
}

// A rolling update starts an agent with a wrong address, and stops the old one long before the next periodic survey.
func TestNewAgentIsComparedAtOnce(t *testing.T) {
	inDisagreement(t, func(env *disagreementEnv) {
		before := env.info("ledger").GetDatabase()
		env.shutDown(env.right)
		env.wantNoTurn(before)

		env.wrongAddress.Redirect(env.primary) // the alert's other advice
		env.wantInUse(env.primary, 5*time.Second)
	})
}

func TestDisagreementSurvivesARestoreOfTheCluster(t *testing.T) {
	inDisagreement(t, func(env *disagreementEnv) {
		env.awaitAlert("ambiguous_primary", "ledger")
		before := env.info("ledger").GetDatabase()
		env.takeBackup()()
		env.register("ledger", env.wrong, true)
		env.wantNoTurn(before)

		env.shutDown(env.wrong)
		env.register("ledger", env.right, true)
		env.wantInUse(env.primary, 15*time.Second)
	})
}

func TestDisagreementIsLoggedOnce(t *testing.T) {
	inDisagreement(t, func(env *disagreementEnv) {
		env.awaitAlert("ambiguous_primary", "ledger")
		index := func() (i uint64) {
			env.view(env.leader(), func(m *fsm.Machine) { i = m.Index() })
			return i
		}

		elapse(5 * time.Second)
		before := index()
		if elapse(15 * time.Second); index() != before {
			env.t.Errorf("an idle cluster has logged %d entries", index()-before)
		}
	})
}

// None of these loses a commit, or needs a command after the failover.
func TestFailoverAfterADisagreement(t *testing.T) {
	const atOnce, withoutMajority = 3 * time.Second, 15 * time.Second
	for name, test := range map[string]func(*disagreementEnv){
		"the address was corrected, and the other agent dies with the primary": func(env *disagreementEnv) {
			env.wrongAddress.Redirect(env.primary)
			elapse(5 * time.Second)
			env.shutDown(env.right)
			env.replaceLeader()
			env.primary.Restart()
			env.wantInUse(env.primary, atOnce)
		},
		"the copy was the successor, and the other agent follows": func(env *disagreementEnv) {
			env.replaceLeader()
			env.primary.Stop()
			env.dbs["ledger"].Redirect(env.copied)
			env.wantInUse(env.copied, atOnce)
		},
		"the copy is stopped, and a new leader has never seen the primary": func(env *disagreementEnv) {
			env.copied.Stop()
			env.crashNodes()
			env.primary.Restart()
			env.replaceLeader()
			env.wantInUse(env.primary, withoutMajority)
		},
		"the wrong agent is gone, and only the first failover waits for it": func(env *disagreementEnv) {
			env.shutDown(env.wrong)
			env.primary.Restart()
			env.wantInUse(env.primary, withoutMajority)
			env.primary.Restart()
			env.wantInUse(env.primary, atOnce)
		},
		"the wrong agent is gone, and an operator has confirmed the primary": func(env *disagreementEnv) {
			env.shutDown(env.wrong)
			env.accept("ledger", "")
			env.primary.Restart()
			env.wantInUse(env.primary, atOnce)
		},
	} {
		t.Run(name, func(t *testing.T) {
			inDisagreement(t, func(env *disagreementEnv) {
				env.awaitAlert("ambiguous_primary", "ledger")
				test(env)
			})
		})
	}
}

func TestOperatorChoosesDuringADisagreement(t *testing.T) {
	// The cluster cannot tell this from a primary whose agent is away.
	t.Run("the primary has died with its agent, and the copy was its successor", func(t *testing.T) {
		inDisagreement(t, func(env *disagreementEnv) {
			env.awaitAlert("ambiguous_primary", "ledger")
			before := env.info("ledger").GetDatabase()
			env.right.stop()
			env.primary.Stop()
			env.wantNoTurn(before)

			instance, _ := env.copied.Instance()
			env.accept("ledger", instance)
			env.wantInUse(env.copied, 0)
			env.copied.Restart()
			env.wantInUse(env.copied, 3*time.Second)
		})
	})

	t.Run("the primary has restarted, and the disagreement goes on in the new epoch", func(t *testing.T) {
		inDisagreement(t, func(env *disagreementEnv) {
			env.awaitAlert("ambiguous_primary", "ledger")
			env.primary.Restart()
			instance, _ := env.primary.Instance()
			chosen := env.accept("ledger", instance)
			env.shutDown(env.right)
			env.replaceLeader()
			env.wantNoTurn(chosen)
		})
	})
}
