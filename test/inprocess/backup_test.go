package inprocess

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/cluster/backup"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// takeBackup takes a backup of a cluster of one node. restore replaces the node's data with it.
func (env *testEnv) takeBackup() (restore func()) {
	m := env.members[0]
	file, err := env.client.Backup(env.ctx())
	env.must(err)
	return func() {
		env.crashNodes()
		m.cfg.Cluster.DataDir = filepath.Join(env.dir, "restored")
		env.must(os.RemoveAll(m.cfg.Cluster.DataDir))
		state, _, err := backup.Read(bytes.NewReader(file))
		env.must(err)
		env.must(backup.Restore(state, m.cfg.Cluster.DataDir, m.id, "test"))
		env.startNodes()
		env.leader()
	}
}

// commitHalf commits a transaction at seats, and stops payments while its branch is prepared.
func (env *testEnv) commitHalf(id string) *pb.SubmitRequest {
	seats, payments := env.participants["seats"], env.participants["payments"]
	gate := payments.hold(commit, nil)
	req := request(id, pb.Wait_DECIDED, branch("seats", add(id, 1)), branch("payments", add(id, 1)))
	env.mustCommit(req)
	env.waitUntil("only seats has committed", func() bool { return seats.value(id) == "1" && gate.occupied() })
	payments.stop()
	return req
}

// A restored cluster delivers the decisions in its backup, but only to participants that register with it.
func TestRestoreDeliversItsDecisions(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats", "payments")
		req := env.commitHalf("t")
		env.takeBackup()()
		env.mustCommit(req)
		_, err := env.client.Submit(env.ctx(), request("new", pb.Wait_DECIDED, branch("seats", add("x", 1))))
		env.wantError(err, rpc.ReasonParticipantUnavailable, "restored from a backup")
		_, err = env.client.ScanKV(env.ctx(), "seats", &pb.ScanRequest{})
		env.wantError(err, rpc.ReasonParticipantUnavailable, "restored from a backup")
		// An agent unregisters when it is restarted.
		if _, err := env.client.RemoveParticipant(env.ctx(), &pb.RemoveParticipantRequest{Name: "seats", Endpoints: []string{"a:1"}}); err != nil {
			t.Error(err)
		}
		for _, m := range env.participants["seats"].messages("t") {
			if m.GetFence().GetGeneration() != 1 {
				t.Errorf("seats has not registered, but received %v", m)
			}
		}
		env.participants["payments"].start()
		for name, p := range env.participants {
			env.register(name, p, true)
		}
		env.awaitIdle()
		env.participants["payments"].wantValue("t", "1")
	})
}

// A branch from after the backup is kept, and its transaction does not run again. This also holds if it belongs
// to earlier restores of the same backup, whose generation is the same as the new one or higher.
func TestRestoreKeepsLaterBranches(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats", "payments")
		seats, payments := env.participants["seats"], env.participants["payments"]
		restore := env.takeBackup()
		for i, id := range []string{"original", "first-restore", "second-restore"} {
			req := env.commitHalf(id)
			since := env.client.Index()
			restore()
			for range i { // reach a later term than the previous restore, so that terms do not reveal the lost history
				env.crashNodes()
				env.startNodes()
				env.leader()
			}
			payments.start()
			env.register("payments", payments, false)
			if got := env.generation(); got != uint32(i+2) {
				t.Fatalf("after losing %s: generation %d, want %d", id, got, i+2)
			}
			env.register("seats", seats, false)
			env.waitUntil("an alert names "+id, func() bool { return payments.alertAbout(id) != nil })
			req.Since = &since
			_, err := env.client.Submit(env.ctx(), req)
			env.wantError(err, rpc.ReasonExpired)
			if payments.held() != i+1 {
				t.Errorf("after losing %s: payments holds %d branches", id, payments.held())
			}
			seats.wantValue(id, "1")
		}
		// payments had seen a later generation than the backup's. That alert ends without a restart.
		env.awaitAlert("history_lost", "payments")
		_, err := env.client.AcknowledgeClaim(env.ctx(), &pb.AcknowledgeClaimRequest{Name: "payments"})
		env.must(err)
		env.waitUntil("the alert ends", func() bool { return env.alert("history_lost", "payments") == nil })
	})
}

// A backup must have everything that was committed before it was requested.
func TestLaggingNodeCreatesNoBackup(t *testing.T) {
	forEachCase(t, map[string]time.Duration{"it still knows its leader": 0, "it knows none": 10 * time.Second}, func(t *testing.T, lag time.Duration) {
		env := newEnv(t, options{nodes: 3}, "p")
		follower := env.follower()
		conn := env.dial(env.members[follower].address, auth.Node.Named("n1"))
		defer conn.Close()
		env.awaitIdle()

		env.isolate(follower, blackhole)
		env.mustCommit(request("t", pb.Wait_DECIDED, branch("p", add("x", 1))))
		elapse(lag)
		stream, err := pb.NewBackupsClient(conn).Create(onBehalfOf(env.ctx(), auth.Admin), &pb.CreateBackupRequest{})
		env.must(err)
		if _, err := stream.Recv(); err == nil || !rpc.FromError(err).Retryable() {
			t.Errorf("got %v", err)
		}
	})
}
