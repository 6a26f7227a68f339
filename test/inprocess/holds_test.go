package inprocess

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// holdingDB is a database with running branches.
type holdingDB struct {
	*appdb.DB
	running sync.Map // by ID:RUN
}

func (db *holdingDB) Poll(ctx context.Context) (agent.PollResult, error) {
	result, err := db.DB.Poll(ctx)
	for range db.running.Range {
		result.Branches = true
	}
	return result, err
}

func (db *holdingDB) LongRunning(context.Context) (tags []uint32, _ error) {
	for run := range db.running.Range {
		tags = append(tags, receipt.RunTag(run.(string)))
	}
	return tags, nil
}

func (db *holdingDB) EndRuns(_ context.Context, runs []string) ([]uint64, error) {
	for _, run := range runs {
		db.running.Delete(run)
	}
	return nil, nil
}

// A9.
func TestLostHolds(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		db := &holdingDB{DB: appdb.New("orders")}
		env.addParticipant("orders", func(c *agent.Config) { c.ResourceManager = db })

		hold := func(r *testRun) *testRun {
			db.running.Store(r.id+":"+r.run, true)
			return r
		}
		wantEnded := func(r *testRun, want bool) {
			t.Helper()
			elapse(1500 * time.Millisecond)
			if _, running := db.running.Load(r.id + ":" + r.run); running == want {
				t.Errorf("the branch of %s is running: %t", r.id, running)
			}
		}
		release := func(caller pb.CoordinatorClient, id, run string) error {
			_, err := caller.Release(env.ctx(), &pb.ReleaseRequest{Id: id, Run: run, Held: true})
			return err
		}

		env.step("after a Release, and for a late copy of a call", func() {
			r := hold(env.begin("released"))
			retry := hold(env.begin("released"))
			wantEnded(r, false)
			env.must(release(env.coordinator(0), r.id, r.run))
			wantEnded(r, true)
			wantEnded(retry, false)

			elapse(30 * time.Second)
			wantEnded(hold(r), true)
		})
		env.step("after a commit, but not after a rejected Submit", func() {
			r := hold(env.begin("committed", "bank"))
			rejected, accepted := r.request(branch("unknown", add("k", 1))), r.request()
			rejected.Held = true
			accepted.Held = true
			env.wantError((<-env.submitAsync(rejected)).err, rpc.ReasonParticipantUnknown)
			wantEnded(r, false)

			env.mustCommit(accepted)
			wantEnded(r, true)
			env.mustCommit(r.request()) // the flag is no part of the content
		})
		env.step("a client can neither end nor hide the run of another", func() {
			r := hold(env.begin("modest-1"))
			greedy, modest := env.tenant("greedy", 0), env.tenant("modest", 0)
			env.wantError(release(greedy, r.id, r.run), rpc.ReasonPermissionDenied)

			tag := receipt.RunTag(r.id + ":" + r.run)
			sameTag := "run00000"
			for i := 0; receipt.RunTag("greedy-1:"+sameTag) != tag; i++ {
				sameTag = fmt.Sprintf("run%08d", i)
			}
			env.must(release(greedy, "greedy-1", sameTag))
			wantEnded(r, false)

			env.must(release(modest, r.id, r.run))
			for range 300 {
				env.must(release(greedy, "greedy-1", sameTag))
			}
			wantEnded(r, true)
			resp, err := env.ask(&pb.ApplicationOutcomesRequest{RunningTags: []uint32{tag}})
			if want := []string{"greedy-1:" + sameTag, r.id + ":" + r.run}; !slices.Equal(resp.GetEndedRuns(), want) {
				t.Errorf("%v, %v; want %v", resp, err, want)
			}
		})
		env.step("after a failover", func() {
			released := env.begin("released-before")
			committed := env.begin("committed-before", "bank")
			alive := hold(env.begin("alive"))
			env.must(release(env.coordinator(0), released.id, released.run))
			req := committed.request()
			req.Held = true
			env.mustCommit(req)

			env.crashLeader()
			wantEnded(hold(released), true)
			wantEnded(hold(committed), true)
			wantEnded(alive, false)
		})
	})
}

// The agent ends the sessions of a run that has ended. A run that is only submitted can still commit (A9).
func TestUndecidedRunHasNotEnded(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		gate := env.participants["seats"].hold(prepare, nil)
		r := env.begin("t", "bank")
		req := r.request(branch("seats", add("x", 1)))
		req.Held = true
		end := env.submitAsync(req)
		wantEnded := func(want ...string) {
			t.Helper()
			elapse(time.Second)
			resp, err := env.ask(&pb.ApplicationOutcomesRequest{RunningTags: []uint32{receipt.RunTag(r.id + ":" + r.run)}})
			if err != nil || !slices.Equal(resp.GetEndedRuns(), want) {
				t.Errorf("got %v, %v; want %v", resp, err, want)
			}
		}

		wantEnded()
		gate.release()
		env.awaitOutcome(end, pb.Outcome_COMMIT)
		wantEnded(r.id + ":" + r.run)
	})
}
