package inprocess

import (
	"context"
	"math"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// The tests of S1 to S5 in docs/design/pause.md. Those with real databases are in test/failover.

func (env *testEnv) tryPause(participants ...string) (*pb.PauseResponse, error) {
	return env.client.Pause(env.ctx(), &pb.PauseRequest{Participants: participants, LimitMs: 5000})
}

// pause returns a function that calls Resume.
func (env *testEnv) pause(participants ...string) (resume func() error) {
	env.t.Helper()
	p, err := env.tryPause(participants...)
	env.must(err)
	return func() error {
		_, err := env.client.Resume(env.ctx(), &pb.ResumeRequest{Token: p.GetToken()})
		return err
	}
}

func (env *testEnv) wantNoPause(reason rpc.ErrorReason, text string, participants ...string) {
	env.t.Helper()
	_, err := env.tryPause(participants...)
	env.wantError(err, reason, text)
}

// connectAs returns a connection to the leader with the certificate of an identity.
func (env *testEnv) connectAs(id auth.Identity) *rpc.Conn {
	conn := env.dial(env.members[env.leader()].address, id)
	env.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

func TestPauseHoldsOnlyItsCommits(t *testing.T) {
	testgroup.Race(t)
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		interactive := env.begin("interactive", "bank", "shop")
		mixed := env.begin("mixed", "bank")
		released := env.begin("released", "bank")
		resume := env.pause("bank")
		held := []<-chan submitResult{env.submitAsync(interactive.request()), env.submitAsync(mixed.request(branch("seats", add("k", 1))))}

		env.mustCommit(env.begin("elsewhere", "shop").request())
		released.release(pb.Outcome_ABORT)
		env.await(appdb.RolledBack, released.receipts...)
		elapse(time.Second)
		env.want(appdb.Prepared, append(interactive.receipts, mixed.receipts...)...)

		env.must(resume())
		for _, result := range held {
			env.awaitOutcome(result, pb.Outcome_COMMIT)
		}
		env.wantError(resume(), rpc.ReasonConflictingState, "discard")

		leader := env.leader()
		count := env.metric(leader, "concordat_pauses_total", "resumed")
		seconds := env.metric(leader, "concordat_pause_duration_seconds_sum", "resumed")
		if count != 1 || seconds < 1 {
			t.Errorf("the metrics have %v pauses of %v s", count, seconds)
		}
	})
}

func TestPauseWaitsForEarlierCommits(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		commitHalf := func(id string) *testRun {
			r := env.begin(id, "bank", "shop")
			req := r.request()
			req.Wait = pb.Wait_DECIDED
			env.dbs["shop"].SetBusy(true)
			env.mustCommit(req)
			return r
		}

		env.step("it returns when they are applied", func() {
			r := commitHalf("slow")
			time.AfterFunc(time.Second, func() { env.dbs["shop"].SetBusy(false) })
			resume := env.pause("bank", "shop")
			env.want(appdb.Committed, r.receipts...)
			env.must(resume())
		})
		env.step("a commit that is stuck refuses it, and no other commit has waited", func() {
			commitHalf("stuck")
			env.wantNoPause(rpc.ReasonParticipantUnavailable, "shop has not applied", "bank", "shop")
			if n := env.metric(env.leader(), "concordat_pauses_total", "refused"); n != 1 {
				t.Errorf("%v pauses were refused before they held commits", n)
			}
		})
		env.step("unless it is stuck only at another participant", func() { env.must(env.pause("bank")()) })
		env.step("a new leader knows the commits of the old one", func() {
			env.crashLeader()
			env.wantNoPause(rpc.ReasonParticipantUnavailable, "shop", "bank", "shop")
		})
	})
}

func TestResumeFailsUnlessThePauseHasLasted(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})

		env.step("its caller is late, and commits go on at the limit", func() {
			resume := env.pause("bank")
			began := time.Now()
			env.transfer("held")
			if waited := time.Since(began); waited < 4*time.Second || waited > 6*time.Second {
				t.Errorf("the commit has waited for %s", waited)
			}
			env.wantError(resume(), rpc.ReasonConflictingState, "limit")
		})
		env.step("a database restarts", func() {
			resume := env.pause("bank")
			env.dbs["bank"].Restart()
			env.awaitAdmitted("bank")
			env.wantError(resume(), rpc.ReasonParticipantUnavailable, "restarted or failed over")
		})
		env.step("the leader is cut off, and still has the pause", func() {
			old := env.leader()
			p, err := env.tryPause("bank")
			env.must(err)
			env.isolate(old, blackhole)
			if _, err := pb.NewClusterClient(env.members[old].conn).Resume(env.ctx(), &pb.ResumeRequest{Token: p.GetToken()}); err == nil {
				t.Error("a leader without a quorum has confirmed a pause")
			}
			env.cutOff(old, pass)
			env.transfer("healed")
		})
		env.step("the leader crashes, and the held transactions go on", func() {
			r := env.begin("resubmitted", "bank", "shop")
			resume := env.pause("bank")
			result := env.submitAsync(r.request())
			elapse(100 * time.Millisecond)
			env.crashLeader()
			if resume() == nil {
				t.Error("the next leader has confirmed a pause")
			}
			env.awaitOutcome(result, pb.Outcome_COMMIT)
		})
	})
}

func TestNoPauseWhileAnOperatorIsNeeded(t *testing.T) {
	t.Parallel()
	t.Run("lost commits", func(t *testing.T) {
		t.Parallel()
		inVirtualTime(t, func(t *testing.T) {
			env := newApplicationEnv(t, options{})
			env.transfer("safe")
			restore := env.dbs["bank"].Backup()
			env.transfer("lost")
			restore()
			env.awaitAlert("lost_commits", "bank")
			env.wantNoPause(rpc.ReasonParticipantUnavailable, "bank is unavailable", "bank", "shop")

			env.accept("bank", "")
			env.wantNoPause(rpc.ReasonConflictingState, "has lost commits", "bank", "shop")
			env.acknowledge("lost")
			env.must(env.pause("bank", "shop")())
		})
	})
	t.Run("a heuristic outcome", func(t *testing.T) {
		t.Parallel()
		inVirtualTime(t, func(t *testing.T) {
			env := newApplicationEnv(t, options{})
			r := env.begin("split", "bank", "shop")
			env.dbs["bank"].Settle(r.receipts[0], false)
			_ = r.submit()
			env.wantNoPause(rpc.ReasonConflictingState, "waits for an operator", "bank", "shop")
			env.acknowledge("split")
			env.must(env.pause("bank", "shop")())
		})
	})
	t.Run("a lost history", func(t *testing.T) {
		t.Parallel()
		inVirtualTime(t, func(t *testing.T) {
			env := newEnv(t, options{}, "seats", "payments")
			env.loseHalfCommitted("t")
			env.wantNoPause(rpc.ReasonConflictingState, "prepared --needs-operator", "seats", "payments")

			resume := env.pause("seats")
			_, err := env.resolve("t", pb.Outcome_COMMIT)
			env.must(err)
			env.wantError(resume(), rpc.ReasonConflictingState, "an operator has committed")
			env.must(env.pause("seats", "payments")())
		})
	})
}

func TestPauseNeedsItsGrant(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		grant := func(identity string, pause ...string) error {
			_, err := env.client.SetGrant(env.ctx(), &pb.Grant{Identity: identity, Pause: pause})
			return err
		}
		pause := func(conn *rpc.Conn, limitMS uint32, participants ...string) error {
			p, err := pb.NewClusterClient(conn).Pause(env.ctx(), &pb.PauseRequest{Participants: participants, LimitMs: limitMS})
			if err == nil {
				_, err = pb.NewClusterClient(conn).Resume(env.ctx(), &pb.ResumeRequest{Token: p.GetToken()})
			}
			return err
		}
		createPoint := func(conn *rpc.Conn) error {
			_, err := pb.NewBackupsClient(conn).CreatePoint(env.ctx(), &pb.CreatePointRequest{Exclude: []string{"seats"}})
			return err
		}
		report := env.connectAs(auth.Client.Named("report"))
		job := env.connectAs(auth.Backup.Named("job"))

		env.step("a client", func() {
			env.wantError(pause(report, 0, "bank"), rpc.ReasonPermissionDenied, "--pause")
			env.must(grant("client/report", "bank"))
			env.must(pause(report, 0, "bank"))
			env.wantError(pause(report, 0, "bank", "shop"), rpc.ReasonPermissionDenied, "shop")
			env.wantError(pause(report, 1001, "bank"), rpc.ReasonInvalidArgument, "limit_ms", "1000")
			env.wantError(createPoint(report), rpc.ReasonPermissionDenied)
			_, err := pb.NewCoordinatorClient(report).Submit(env.ctx(), request("report-1", pb.Wait_DECIDED, branch("bank", "")))
			env.wantError(err, rpc.ReasonPermissionDenied)
		})
		env.step("the role backup, whose pauses do not fill the audit log", func() {
			env.wantError(createPoint(job), rpc.ReasonPermissionDenied, "--pause")
			env.must(grant("backup/job", "bank"))
			env.wantError(createPoint(job), rpc.ReasonPermissionDenied, "shop")
			env.must(grant("backup/job", "*"))
			env.must(createPoint(job))
			env.must(pause(job, 5000, "bank"))
			env.wantError(pause(job, 5001, "bank"), rpc.ReasonInvalidArgument, "limit_ms", "5000")
			if record := env.newestAudit(); record.GetMethod() != "Access.SetGrant" {
				t.Errorf("the newest audit record is %v", record)
			}
		})
		env.step("an operator needs no grant, and is audited", func() {
			env.wantError(grant("operator/ann", "bank"), rpc.ReasonInvalidArgument, "role")
			env.must(env.pause("bank")())
			if record := env.newestAudit(); record.GetMethod() != "Cluster.Pause" {
				t.Errorf("the newest audit record is %v", record)
			}
		})
	})
}

func TestPausesTakeATenthOfTheTime(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		_, err := env.client.SetGrant(env.ctx(), &pb.Grant{Identity: "client/greedy", Pause: []string{"*"}})
		env.must(err)

		// It never resumes, and asks many times at once.
		greedy := pb.NewClusterClient(env.connectAs(auth.Client.Named("greedy")))
		began := time.Now()
		ctx, stop := context.WithCancel(env.ctx())
		defer stop()
		for range 10 {
			go func() {
				for ; ctx.Err() == nil; time.Sleep(100 * time.Millisecond) { // paces the requests, in virtual time
					_, _ = greedy.Pause(ctx, &pb.PauseRequest{Participants: []string{"bank"}})
				}
			}()
		}
		elapse(time.Minute)

		held := env.metric(0, "concordat_pause_duration_seconds_sum", "expired")
		if limit := time.Since(began).Seconds()/10 + 1; held < 5 || held > limit {
			t.Errorf("commits were held for %v s of %s", held, time.Since(began))
		}

		// Another caller waits for the current pause and for one more, each with its rest.
		began = time.Now()
		env.must(env.pause("bank")())
		if waited := time.Since(began); waited > 21*time.Second {
			t.Errorf("another caller has waited for %s", waited)
		}
		stop()
		elapse(time.Second)
	})
}

func TestPauseOverHTTP(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		post := func(action, body string, status int) string {
			url := "https://" + env.members[env.follower()].cfg.HTTPAdvertise + "/v1/cluster:" + action
			r := cluster.RequestWith(env.ctx(), env.http, http.MethodPost, url, nil, body)
			if r.Err != nil || r.Status != status {
				t.Fatalf("%s: %v, want the status %d", action, r, status)
			}
			return r.Body
		}

		post("pause", `{"participants": []}`, http.StatusBadRequest)
		body := post("pause", `{"participants": ["bank"]}`, http.StatusOK)
		if instance, _ := env.dbs["bank"].Instance(); !strings.Contains(body, `"`+instance+`"`) {
			t.Errorf("the response does not name the instance %s: %s", instance, body)
		}
		token := `{"token": "` + strings.Split(body[strings.Index(body, `"token"`):], `"`)[3] + `"}`
		post("resume", token, http.StatusOK)
		post("resume", token, http.StatusConflict)
	})
}

// What was read during a pause is not consistent if the cluster has since learnt of a transaction that is done in part (S4).
func TestResumeFailsAfterANewProblem(t *testing.T) {
	forEachCase(t, map[string]*fsmpb.Command{
		"a split":  {Kind: &fsmpb.Command_RecordSplits{RecordSplits: &fsmpb.RecordSplits{Participant: "p", Branches: []string{"t:run:a"}}}},
		"a claim":  {Kind: &fsmpb.Command_Claim{Claim: &fsmpb.Claim{Participant: "p", Description: "more", Generation: 1, SeenGeneration: math.MaxUint32}}},
		"new data": {Kind: &fsmpb.Command_RegisterParticipant{RegisterParticipant: &fsmpb.RegisterParticipant{Name: "p", Endpoints: []string{"a:1"}, Incarnation: "new", Accept: true}}},
	}, func(t *testing.T, problem *fsmpb.Command) {
		env := newEnv(t, options{}, "p")
		resume := env.pause("p")
		env.propose(problem)
		if resume() == nil {
			t.Error("the pause was confirmed")
		}
	})
}

func TestPauseEndsOnlyByItsToken(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "p", "removed")
		env.must(errorOf(env.client.RemoveParticipant(env.ctx(), &pb.RemoveParticipantRequest{Name: "removed"})))
		env.wantNoPause(rpc.ReasonParticipantUnknown, "removed", "removed")
		env.wantNoPause(rpc.ReasonParticipantUnknown, "unknown", "unknown")

		resume := env.pause("p")
		env.wantError(errorOf(env.client.Resume(env.ctx(), &pb.ResumeRequest{Token: "guess"})), rpc.ReasonConflictingState)
		env.must(resume())
	})
}

// A commit that is on its way to the log when a pause begins must be applied before the pause is granted (S3).
func TestPauseWaitsForAProposedCommit(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		r := env.begin("t", "bank", "shop")
		conn := env.connectAs(auth.Node.Named("n1"))
		leader := env.leader()
		env.isolate(leader, blackhole)
		env.submitAt(leader, r.request())
		elapse(10 * latency)

		pause := leaderCall{method: pb.Cluster_Pause_FullMethodName, request: &pb.PauseRequest{Participants: []string{"bank"}, LimitMs: 50}}
		if env.forward(conn, pause) == nil {
			t.Error("the pause was granted")
		}
	})
}

// An operator's commit also ends a pause that still waits for earlier commits. If that pause were granted, it would hold
// nothing back.
func TestInterruptedPauseIsNotGranted(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats", "payments")
		env.loseHalfCommitted("lost")
		earlier := env.participants["seats"].hold(commit, nil)
		env.mustCommit(request("earlier", pb.Wait_DECIDED, branch("seats", add("k", 1))))

		paused := make(chan error, 1)
		go func() { paused <- errorOf(env.tryPause("seats")) }()
		elapse(time.Second)
		env.must(errorOf(env.resolve("lost", pb.Outcome_COMMIT)))
		earlier.release()
		env.wantError(<-paused, rpc.ReasonConflictingState, "an operator has committed")
	})
}
