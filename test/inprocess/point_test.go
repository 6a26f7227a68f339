package inprocess

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/cluster/backup"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// The tests of S6 and S7 in docs/design/pause.md. test/failover has real recoveries, and the return to a point.

func (env *applicationEnv) tryPoint() (*pb.RestorePoint, error) {
	return env.client.CreatePoint(env.ctx(), &pb.CreatePointRequest{Exclude: []string{"seats"}})
}

// recoverTo returns copies of the databases that end at a point.
func (env *applicationEnv) recoverTo(point *pb.RestorePoint) map[string]*appdb.Server {
	servers := map[string]*appdb.Server{}
	for _, target := range point.GetTargets() {
		servers[target.GetParticipant()] = env.dbs[target.GetParticipant()].RecoverTo(target.GetPosition())
	}
	return servers
}

func TestPointIsSmallAndNamesWhatItLeavesOut(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		_, err := env.client.CreatePoint(env.ctx(), &pb.CreatePointRequest{})
		env.wantError(err, rpc.ReasonConflictingState, "--exclude seats")

		for i := range 50 {
			env.transfer(fmt.Sprint("t", i))
		}
		point, err := env.tryPoint()
		env.must(err)
		for name, s := range env.recoverTo(point) {
			if s.Stamp() != point.GetStamp() || env.dbs[name].Stamp() != "" {
				t.Errorf("%s has the stamp %q at the point and %q afterwards; want %s and none", name, s.Stamp(), env.dbs[name].Stamp(), point.GetStamp())
			}
		}

		state, _, err := backup.Read(bytes.NewReader(point.GetCluster()))
		env.must(err)
		if len(point.GetTargets()) != 2 || len(state.Participants()) != 3 || state.FinishedCount()+state.OutcomeCount() > 0 {
			t.Errorf("the point has the targets %v, %d participants and %d records", point.GetTargets(), len(state.Participants()), state.FinishedCount())
		}
	})
}

// S7. The cluster remembers the commit of a transaction that the point has in only one database, as prepared.
func TestServerWithAStampIsLeftAlone(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.dbs["cache"] = appdb.New("cache")
		db := &configuredDB{DB: env.dbs["cache"], acceptsLoss: true}
		cache := env.addParticipant("cache", func(c *agent.Config) { c.ResourceManager = db })

		interactive := env.begin("interactive", "cache")
		payload := &pb.Branch{Participant: "cache", Payload: []byte("work")}
		slow := env.participants["seats"].hold(prepare, nil)
		submitted := env.submitAsync(request("submitted", pb.Wait_COMPLETED, payload, branch("seats", add("k", 1))))
		env.waitUntil("the payload is prepared", func() bool { return env.dbs["cache"].SubmittedBranch(payload.GetPayload()).State == appdb.Prepared })
		point, err := env.tryPoint()
		env.must(err)
		slow.release()
		env.awaitOutcome(submitted, pb.Outcome_COMMIT)
		interactive.receipts = append(interactive.receipts, interactive.prepare("shop"))
		env.mustCommit(interactive.request())

		recovered := env.recoverTo(point)["cache"]
		wantUntouched := func() {
			t.Helper()
			elapse(time.Minute)
			a := env.awaitAlert("ambiguous_primary", "cache")
			if !strings.Contains(a.GetAction(), "point restore") || recovered.Admitted() || recovered.Stamp() != point.GetStamp() {
				t.Errorf("the server has the row %+v and the stamp %q, and the alert is %v", recovered.Row(), recovered.Stamp(), a)
			}
			if got, submitted := recovered.State(interactive.receipts[0]), recovered.SubmittedBranch(payload.GetPayload()).State; got != appdb.Prepared || submitted != appdb.Prepared {
				t.Errorf("its branches are %s and %s", got, submitted)
			}
		}

		env.step("an agent that has kept running", func() {
			env.dbs["cache"].Stop()
			env.dbs["cache"].Redirect(recovered)
			wantUntouched()
		})
		env.step("an agent that has no fence, and asks about its branches", func() {
			cache.stop()
			db = &configuredDB{DB: &appdb.DB{Server: recovered, Conn: appdb.Connect(recovered)}, acceptsLoss: true}
			env.network.set(anyProcess, cache.address, refuse)
			cache.start()
			elapse(time.Minute)
			env.network.set(anyProcess, cache.address, pass)
			wantUntouched()
		})
	})
}

// S8. In a rehearsal, the copies have got new incarnations, and the original databases have not.
func TestReturnedClusterLeavesTheOriginalsAlone(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.transfer("before")
		point, err := env.tryPoint()
		env.must(err)
		state, _, err := backup.Read(bytes.NewReader(point.GetCluster()))
		env.must(err)

		env.crashNodes()
		m := env.members[0]
		m.cfg.Cluster.DataDir = filepath.Join(env.dir, "returned")
		env.must(backup.RestorePoint(state, map[string]string{"bank": "copy-1", "shop": "copy-2"}, m.cfg.Cluster.DataDir, m.id, "test", func() error { return nil }))
		env.startNodes()
		env.leader()

		_, err = env.client.AddParticipant(env.ctx(), &pb.AddParticipantRequest{Name: "bank", Endpoints: []string{env.participants["bank"].address}})
		env.wantError(err, rpc.ReasonWrongIncarnation)
		elapse(time.Minute)
		for name, db := range env.dbs {
			if id, err := db.Identity(env.ctx()); err != nil || id.Binding.Generation != 1 {
				t.Errorf("the original of %s follows %+v, %v", name, id.Binding, err)
			}
		}
		_, err = env.client.Get(env.ctx(), &pb.GetRequest{Id: "before"})
		env.wantError(err, rpc.ReasonMayHaveCommitted)
	})
}

// interruptedDB does not answer the second step of a restore point.
type interruptedDB struct {
	*appdb.DB
	interrupt atomic.Pointer[func()]
}

func (db *interruptedDB) LogPosition(ctx context.Context) (string, error) {
	if interrupt := db.interrupt.Swap(nil); interrupt != nil {
		(*interrupt)()
		return "", errors.New("interrupted")
	}
	return db.DB.LogPosition(ctx)
}

func TestAbandonedStamp(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		db := &interruptedDB{DB: appdb.New("cache")}
		env.dbs["cache"] = db.DB
		env.addParticipant("cache", func(c *agent.Config) { c.ResourceManager = db })
		stamps := func() (n int) {
			for _, db := range env.dbs {
				n += min(1, len(db.Stamp()))
			}
			return n
		}

		env.step("the next leader has it removed within seconds", func() {
			leader := env.leader()
			reached := make(chan struct{})
			crashed := make(chan struct{})
			db.interrupt.Store(new(func() { close(reached); <-crashed }))
			go pb.NewBackupsClient(env.members[leader].conn).CreatePoint(env.ctx(), &pb.CreatePointRequest{Exclude: []string{"seats"}})
			<-reached
			for _, p := range env.participants {
				env.network.set(env.members[leader].id, p.address, refuse)
			}
			env.crashNode(leader)
			close(crashed)

			env.leader(leader)
			elapse(3 * time.Second)
			if removed := env.logs.count("info", "removed the stamp"); removed != len(env.dbs) || stamps() > 0 {
				t.Errorf("%d stamps were removed, and %d are left", removed, stamps())
			}
		})
		env.step("a point that reaches its limit leaves none", func() {
			db.interrupt.Store(new(func() { elapse(200 * time.Millisecond) }))
			_, err := env.client.CreatePoint(env.ctx(), &pb.CreatePointRequest{Exclude: []string{"seats"}, LimitMs: 100})
			if err == nil || db.interrupt.Load() != nil || stamps() > 0 {
				t.Errorf("%d stamps are left after the error %v", stamps(), err)
			}
		})
		env.step("a point that its caller cancels leaves none", func() {
			removed := env.logs.count("info", "removed the stamp")
			ctx, cancel := context.WithCancel(env.ctx())
			defer cancel()
			db.interrupt.Store(new(func() { cancel(); elapse(100 * time.Millisecond) }))
			_, err := env.client.CreatePoint(ctx, &pb.CreatePointRequest{Exclude: []string{"seats"}})

			elapse(3 * time.Second)
			if abandoned := env.logs.count("info", "removed the stamp") - removed + stamps(); err == nil || db.interrupt.Load() != nil || abandoned > 0 {
				t.Errorf("%d stamps were abandoned after the error %v", abandoned, err)
			}
		})
		env.step("a restart before its removal needs one command", func() {
			db.interrupt.Store(new(db.Restart))
			_, err := env.tryPoint()
			env.wantError(err, rpc.ReasonParticipantUnavailable, "cache")
			env.awaitAlert("ambiguous_primary", "cache")
			if elapse(time.Minute); db.Admitted() {
				t.Error("the server is admitted without an operator")
			}

			env.accept("cache", "")
			env.mustCommit(env.begin("next", "cache", "shop").request())
			env.waitUntil("the stamp and the alert are gone", func() bool { return stamps() == 0 && env.alert("ambiguous_primary", "cache") == nil })
		})
	})
}

// A restore point is valid only if every database has confirmed every step (S6).
func TestNoPointAfterAFailedStep(t *testing.T) {
	failAt := func(step int) func(int, *pb.StampResponse) error {
		return func(n int, _ *pb.StampResponse) error {
			if n == step {
				return errAgent
			}
			return nil
		}
	}
	forEachCase(t, map[string]func(step int, r *pb.StampResponse) error{
		"WRITE":  failAt(1),
		"LOCATE": failAt(2),
		"CLEAR":  failAt(3),
		"a position with a command": func(_ int, r *pb.StampResponse) error {
			r.Position = "1; reboot"
			return nil
		},
		"a step that outlasts the pause": func(int, *pb.StampResponse) error {
			<-time.After(900 * time.Millisecond)
			return nil
		},
	}, func(t *testing.T, change func(int, *pb.StampResponse) error) {
		env := newApplicationEnv(t, options{})
		var steps atomic.Int32
		falsify(env.participants["bank"], func(r *pb.StampResponse) error { return change(int(steps.Add(1)), r) })
		if point, err := pb.NewBackupsClient(env.members[0].conn).CreatePoint(env.ctx(), &pb.CreatePointRequest{Exclude: []string{"seats"}}); err == nil {
			t.Errorf("got a point with the targets %v", point.GetTargets())
		}
	})
}
