package demo

import (
	"os"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	testcluster "github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/skip"
)

func TestMain(m *testing.M) { os.Exit(testcluster.Main(m, testcluster.Build())) }

// The demo's invariants hold after the leader is cut off and a participant is paused under load.
func TestCutOffAndPause(t *testing.T) {
	if !localcluster.CanCutOff {
		skip.IfMissing(t, skip.NeedsLinux("/proc"))
	}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ctx := testcluster.Within(t, 3*testcluster.Patience)
	c, err := startCluster(ctx, Options{Binary: testcluster.Program("concordat")}, t.TempDir())
	must(err)
	defer func() { must(c.close()) }()
	load := c.startLoad(ctx, 2)
	awaitCommit := func() {
		t.Helper()
		since := time.Now()
		committed := func(r result) bool { return r.outcome == pb.Outcome_COMMIT && r.began.After(since) }
		must(localcluster.Poll(ctx, func() bool { return slices.ContainsFunc(load.results(), committed) }))
	}
	awaitCommit()

	old, err := c.leader(ctx)
	must(err)
	must(old.startFault(cutOff))
	must(localcluster.Poll(ctx, func() bool {
		leader, err := c.leader(ctx)
		return err == nil && leader != old
	}))
	must(old.endFault(ctx, cutOff))
	awaitCommit()

	p, err := c.process(seats)
	must(err)
	must(p.startFault(paused))
	txn, err := c.client.Submit(ctx, &pb.SubmitRequest{
		Timeout:  durationpb.New(200 * time.Millisecond),
		Branches: []*pb.Branch{{Participant: seats, Payload: []byte(`{"ops":[{"op":"add","key":"flight/LH002","delta":1}]}`)}},
	})
	if txn.GetOutcome() != pb.Outcome_ABORT {
		t.Errorf("with a paused participant: %v, %v", txn, err)
	}
	must(p.endFault(ctx, paused))
	awaitCommit()

	invariants, err := c.check(ctx, load.stop())
	must(err)
	for _, v := range invariants {
		if len(v.violations) > 0 {
			t.Errorf("%s Violations: %q", v.rule, v.violations)
		}
	}
}
