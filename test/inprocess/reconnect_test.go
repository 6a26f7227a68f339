package inprocess

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// The tests of F3 in docs/design/failover.md: when an agent makes a new connection, and how soon that finds a new server.

// atOnce is the time for a few messages, and far less than the second between two of the leader's rounds.
const atOnce = 100 * time.Millisecond

// countingDB counts the new connections that the leader asks for. A test can make its other calls fail.
type countingDB struct {
	*appdb.DB
	connections atomic.Int64

	failsPrepare, failsCommit, failsPing atomic.Bool

	connectsSlowly atomic.Bool // a new connection takes slowConnection
	reportsStall   atomic.Bool // responses have the time of an earlier connection, during which the server stood still
	hangsOnOpen    atomic.Bool // ListInstances gets no answer on an open connection
}

// slowConnection is well within the leader's timeout, but a server that needs so long is overloaded.
const slowConnection = time.Second

var errInjected = errors.New("the test has made this call fail")

func (db *countingDB) ListInstances(ctx context.Context, req *pb.ListInstancesRequest) (*pb.ListInstancesResponse, error) {
	if !req.GetReconnect() {
		if db.hangsOnOpen.Load() {
			<-ctx.Done()
			return nil, ctx.Err()
		}
		return db.DB.ListInstances(ctx, req)
	}

	db.connections.Add(1)
	resp, err := db.DB.ListInstances(ctx, req)
	if err == nil && db.reportsStall.Load() {
		resp.TookMs = 10_000
	}
	if err == nil && db.connectsSlowly.Load() {
		resp.TookMs = uint32(slowConnection.Milliseconds())
		err = retry.Sleep(ctx, slowConnection)
	}
	return resp, err
}

func (db *countingDB) Prepare(ctx context.Context, w resource.Work) (resource.Vote, error) {
	if db.failsPrepare.Load() {
		return resource.Vote{}, errInjected
	}
	return db.DB.Prepare(ctx, w)
}

func (db *countingDB) Commit(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
	if db.failsCommit.Load() {
		return resource.Settlement{}, errInjected
	}
	return db.DB.Commit(ctx, ref)
}

func (db *countingDB) Poll(ctx context.Context) (agent.PollResult, error) {
	if db.failsPing.Load() {
		return agent.PollResult{}, errInjected
	}
	return db.DB.Poll(ctx)
}

// reconnectEnv is a cluster with the database ledger, which has one agent.
type reconnectEnv struct {
	*applicationEnv
	db *countingDB
}

// newReconnectEnv returns when the database is idle, and the next survey is more than 10 s away.
func newReconnectEnv(t *testing.T) *reconnectEnv {
	env := &reconnectEnv{applicationEnv: newApplicationEnv(t, options{}), db: &countingDB{DB: appdb.New("ledger")}}
	env.dbs["ledger"] = env.db.DB
	env.addLedgerAgent("agent", env.db)
	env.awaitAdmitted("ledger")
	elapse(15 * time.Second)
	return env
}

func (env *reconnectEnv) newID() string {
	env.runs++
	return fmt.Sprint("t-", env.runs)
}

// payloadRequest returns a new transaction with a submitted branch in the database.
func (env *reconnectEnv) payloadRequest(wait pb.Wait) *pb.SubmitRequest {
	id := env.newID()
	return request(id, wait, &pb.Branch{Participant: "ledger", Payload: []byte(id)})
}

// submit starts a transaction, which uses the agent's open connection. It does not wait, because a new server that lacks
// commits takes no branch.
func (env *reconnectEnv) submit() { env.submitAsync(env.payloadRequest(pb.Wait_COMPLETED)) }

// releaseFailedRun does what a caller does after the database has refused a branch.
func (env *reconnectEnv) releaseFailedRun() {
	_, err := env.coordinator(0).Release(env.ctx(), &pb.ReleaseRequest{Id: env.newID(), Run: "firstrun", Participant: "ledger"})
	env.must(err)
}

// repeatUntil calls action about every 50 ms until done holds, and returns how long that took.
func (env *reconnectEnv) repeatUntil(action func(), done func() bool) time.Duration {
	env.t.Helper()
	start := time.Now()
	for !done() {
		if time.Since(start) > waitTimeout {
			env.t.Fatalf("timed out after %s", waitTimeout)
		}
		action()
		elapse(50 * time.Millisecond)
	}
	return time.Since(start)
}

// awaitConnection repeats action until the agent has made a new connection.
func (env *reconnectEnv) awaitConnection(action func()) {
	before := env.db.connections.Load()
	env.repeatUntil(action, func() bool { return env.db.connections.Load() > before })
}

func doNothing() {}

func TestRateOfNewConnections(t *testing.T) {
	for name, test := range map[string]struct {
		action      func(*reconnectEnv)
		least, most int64 // in a minute
	}{
		"idle":              {func(*reconnectEnv) {}, 1, 2},
		"busy":              {(*reconnectEnv).submit, 11, 14},
		"runs keep failing": {(*reconnectEnv).releaseFailedRun, 55, 61},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inVirtualTime(t, func(t *testing.T) {
				env := newReconnectEnv(t)
				before := env.db.connections.Load()
				start := time.Now()
				env.repeatUntil(func() { test.action(env) }, func() bool { return time.Since(start) >= time.Minute })

				n := env.db.connections.Load() - before
				t.Logf("%d new connections in a minute", n)
				if n < test.least || n > test.most {
					t.Errorf("want %d to %d", test.least, test.most)
				}
			})
		})
	}
}

// Each symptom of overload is also a sign of a failover. If each cost a connection, the databases of one server would
// together keep it overloaded after the cause has gone.
func TestOverloadedServerGetsFewConnections(t *testing.T) {
	for name, symptom := range map[string]func(*reconnectEnv){
		"runs fail":        (*reconnectEnv).releaseFailedRun,
		"pings fail":       func(env *reconnectEnv) { env.db.failsPing.Store(true) },
		"queries time out": func(env *reconnectEnv) { env.db.hangsOnOpen.Store(true) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inVirtualTime(t, func(t *testing.T) {
				env := newReconnectEnv(t)
				env.db.connectsSlowly.Store(true)
				before := env.db.connections.Load()
				start := time.Now()
				env.repeatUntil(func() { symptom(env) }, func() bool { return time.Since(start) >= time.Minute })

				if n := env.db.connections.Load() - before; n < 4 || n > 8 {
					t.Errorf("%d new connections in a minute, want 4 to 8", n)
				}
			})
		})
	}
}

func TestBackoffDefersAFailure(t *testing.T) {
	for name, test := range map[string]struct {
		isSlow bool
		limit  time.Duration
	}{
		"the server is slow":  {true, 10 * slowConnection},
		"the stall has ended": {false, time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inVirtualTime(t, func(t *testing.T) {
				env := newReconnectEnv(t)
				env.db.connectsSlowly.Store(test.isSlow)
				env.db.reportsStall.Store(!test.isSlow)
				env.awaitConnection(doNothing)
				elapse(2 * slowConnection)

				before := env.db.connections.Load()
				env.releaseFailedRun()
				elapse(test.limit + atOnce)
				if n := env.db.connections.Load() - before; n != 1 {
					t.Errorf("%d new connections within %s, want 1", n, test.limit)
				}
			})
		})
	}
}

// The failover comes at the worst moment, when the backoff has just begun.
func TestFailoverOfAnOverloadedServer(t *testing.T) {
	for name, test := range map[string]struct {
		hangs bool
		limit time.Duration
	}{
		"it crashes": {false, time.Second},
		"it hangs":   {true, 10*slowConnection + 2*time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inVirtualTime(t, func(t *testing.T) {
				env := newReconnectEnv(t)
				env.db.connectsSlowly.Store(true)
				env.awaitConnection(doNothing)
				elapse(slowConnection + atOnce)

				promoted := env.db.Copy(0)
				instance, _ := promoted.Instance()
				env.db.connectsSlowly.Store(false)
				env.db.hangsOnOpen.Store(test.hangs)
				env.db.Redirect(promoted)
				env.db.Stop()

				took := env.repeatUntil(doNothing, func() bool { return env.info("ledger").GetDatabase().GetInstance() == instance })
				if took > test.limit+atOnce {
					t.Errorf("the new epoch has begun after %s, want at most %s", took, test.limit)
				}
			})
		})
	}
}

// A standby that is down fails every probe, and that is no reason for a new connection.
func TestDeadStandbyCausesNoConnections(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newReconnectEnv(t)
		env.addLedgerAgent("standby", env.db).stop()

		before := env.db.connections.Load()
		elapse(time.Minute)
		if n := env.db.connections.Load() - before; n > 2 {
			t.Errorf("%d new connections in a minute, want only those of the surveys", n)
		}
	})
}

func TestFailureCausesANewConnectionAtOnce(t *testing.T) {
	for name, fail := range map[string]func(*reconnectEnv){
		"a Release": (*reconnectEnv).releaseFailedRun,
		"a report": func(env *reconnectEnv) {
			env.must(env.report(env.coordinator(0), env.newID(), &pb.Report{Participant: "ledger", Failure: pb.Report_SERIALIZATION_FAILURE}))
		},
		"a failed branch": func(env *reconnectEnv) {
			env.db.failsPrepare.Store(true)
			env.mustAbort(env.payloadRequest(pb.Wait_COMPLETED), pb.Reason_FAILED, "ledger")
		},
		"a failed call": func(env *reconnectEnv) {
			env.db.failsCommit.Store(true)
			env.mustCommit(env.payloadRequest(pb.Wait_DECIDED))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inVirtualTime(t, func(t *testing.T) {
				env := newReconnectEnv(t)
				env.awaitConnection(doNothing) // so the rounds are at whole seconds from now
				elapse(2300 * time.Millisecond)

				before := env.db.connections.Load()
				fail(env)
				elapse(atOnce)
				if n := env.db.connections.Load() - before; n != 1 {
					t.Errorf("%d new connections within %s, want 1", n, atOnce)
				}
			})
		})
	}
}

// The agent's answer to a probe says that it has lost the database, although the leader can still read the row.
func TestFailedProbeCausesANewConnection(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newReconnectEnv(t)
		env.db.failsPing.Store(true)

		const limit = 2*time.Second + atOnce // one ping and one probe
		before := env.db.connections.Load()
		elapse(limit)
		if env.db.connections.Load() == before {
			t.Errorf("no new connection within %s", limit)
		}
	})
}

// These are the times of docs/operate/failover.md. Each change comes at the worst moment, just after a new connection.
func TestTimeToNoticeANewServer(t *testing.T) {
	for name, test := range map[string]struct {
		action       func(*reconnectEnv)
		formerIsDead bool
		limit        time.Duration
	}{
		"dead server, idle":        {func(*reconnectEnv) {}, true, time.Second},
		"moved address, runs fail": {(*reconnectEnv).releaseFailedRun, false, time.Second},
		"moved address, busy":      {(*reconnectEnv).submit, false, 5 * time.Second},
		"moved address, idle":      {func(*reconnectEnv) {}, false, 30 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inVirtualTime(t, func(t *testing.T) {
				env := newReconnectEnv(t)
				action := func() { test.action(env) }
				env.awaitConnection(action)

				promoted := env.db.Copy(0)
				instance, _ := promoted.Instance()
				env.db.Redirect(promoted)
				if test.formerIsDead {
					env.db.Stop()
				}

				took := env.repeatUntil(action, func() bool { return env.info("ledger").GetDatabase().GetInstance() == instance })
				t.Logf("the new epoch has begun after %s", took)
				const messages = 400 * time.Millisecond // each of up to 30 rounds adds the time of its calls
				if took > test.limit+messages {
					t.Errorf("want at most %s", test.limit)
				}
			})
		})
	}
}
