package e2e

import (
	"flag"
	"os"
	"os/exec"
	"syscall"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
)

var busyFor = flag.Duration("busy", 0, "duration of TestBusyMachine; 0 skips it")

// A lightly loaded cluster keeps its leader while 16 processes spin and 12 write and sync to the same disk.
func TestBusyMachine(t *testing.T) {
	if *busyFor == 0 {
		t.Skip("would disturb other tests; run 'make soak PARTS=busy'")
	}
	if ramdisk.InMemory(os.TempDir()) {
		t.Fatalf("%s is in memory, where syncs cost nothing; set TMPDIR to a directory on a disk", os.TempDir())
	}
	c := cluster.Start(t, localcluster.Config{Participants: []string{"seats"}})
	ctx := cluster.Within(t, *busyFor+5*time.Minute)
	before := c.MustLead()
	status, err := c.Client.Status(ctx, "")
	must(t, err)
	load := exec.Command("sh", "-c", `for i in $(seq 16); do while :; do :; done & done
		for i in $(seq 12); do while :; do dd if=/dev/zero of=$i bs=256k count=100 conv=fsync 2>/dev/null; done & done; wait`)
	load.Dir = t.TempDir()
	load.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // so that cleanup can kill the shell's children
	must(t, load.Start())
	t.Cleanup(func() {
		if err := syscall.Kill(-load.Process.Pid, syscall.SIGKILL); err != nil {
			t.Error(err)
		}
		_ = load.Wait() // killed
	})
	commits := 0
	slowest := time.Duration(0)
	for end := time.Now().Add(*busyFor); time.Now().Before(end); {
		began := time.Now()
		resp, err := c.Client.Submit(ctx, &pb.SubmitRequest{Branches: []*pb.Branch{cluster.Branch("seats", `{"op":"add","key":"n","delta":1}`)}})
		if err != nil {
			t.Fatalf("after %d commits: %v", commits, err)
		}
		if resp.GetOutcome() == pb.Outcome_COMMIT {
			commits++
		}
		slowest = max(slowest, time.Since(began))
	}
	t.Logf("%d commits, the slowest took %v", commits, slowest)
	after, err := c.Client.Status(ctx, "")
	must(t, err)
	if commits == 0 || after.GetTerm() != status.GetTerm() {
		t.Errorf("%d commits; the leader was %s in term %d and is %s in term %d", commits, before.Name, status.GetTerm(), after.GetLeader(), after.GetTerm())
	}
}
