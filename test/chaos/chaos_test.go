//go:build linux

package chaos

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/chaos/load"
	"github.com/concordat-tx/concordat/test/chaos/sandbox"
	"github.com/concordat-tx/concordat/test/history"
)

// shortSeed is the default seed of the short run.
const shortSeed = 1

// TestChaos injects each cheap kind of fault once. With -duration it injects all kinds repeatedly.
func TestChaos(t *testing.T) {
	cfg := Config{Binary: binary, Dir: t.TempDir(), Seed: *seed, Duration: *duration, Log: t.Logf}
	for _, k := range kinds {
		if *only == "" && (*duration > 0 || k.short) || slices.Contains(strings.Split(*only, ","), k.name) {
			cfg.Kinds = append(cfg.Kinds, k)
		}
	}
	if len(cfg.Kinds) == 0 {
		t.Fatalf("-kinds: unknown kind %q", *only)
	}
	if cfg.Seed == 0 {
		cfg.Seed = shortSeed
		if *duration > 0 {
			cfg.Seed = uint64(time.Now().UnixNano()) % 1_000_000
		}
	}
	t.Logf("to repeat this schedule: go test ./test/chaos -count=1 -v -run TestChaos -seed %d -duration %s -kinds=%s", cfg.Seed, *duration, *only)
	t.Cleanup(func() { // runs after the testbed has unmounted its disks
		if t.Failed() {
			to, err := os.MkdirTemp("", "concordat-chaos-failed-")
			if err == nil {
				err = os.CopyFS(to, os.DirFS(cfg.Dir))
			}
			t.Logf("logs and journals are in %s (%v)", to, err)
		}
	})
	r := newReport(cfg)
	if err := r.run(t.Context(), startTestbed(t, cfg)); err != nil {
		t.Error(err)
	}
	t.Log(r)
	if len(r.Problems) > 0 {
		t.Errorf("%d problems with seed %d", len(r.Problems), r.Seed)
	}
}

// TestLyingDisksAreNoticed is a negative control. It turns the syncs of some processes into no-ops and then cuts
// their power, which loses acknowledged transactions. The checks must detect the loss.
func TestLyingDisksAreNoticed(t *testing.T) {
	for _, test := range []struct {
		name    string
		targets []string
	}{{"a participant", participants[:1]}, {"all nodes", []string{"n1", "n2", "n3"}}} {
		t.Run(test.name, func(t *testing.T) {
			r, skipped, lostHistory := runWithSkippedSyncs(t, test.targets)
			t.Logf("%d syncs were skipped; %d problems were found", skipped, len(r.Problems))
			if skipped == 0 {
				t.Fatal("no sync was skipped: the run proves nothing")
			}
			noticed := r.Anomalies[history.LostAppend]+r.Anomalies[history.IncompatibleOrder]+r.Anomalies[history.RealTime] > 0
			if len(test.targets) > 1 { // the nodes detect that the participants are ahead of them (P14)
				noticed = r.lostDecisions > 0 || lostHistory
			}
			if !noticed {
				t.Errorf("the checks did not detect the data loss:\n%s", r)
			}
		})
	}
}

// runWithSkippedSyncs runs a load while the targets' syncs are skipped, cuts their power and runs the checks.
func runWithSkippedSyncs(t *testing.T, targets []string) (r *Report, skipped int, lostHistory bool) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	cfg := Config{Binary: binary, Dir: t.TempDir(), Seed: shortSeed, Log: t.Logf}
	r = newReport(cfg)
	c := startTestbed(t, cfg)
	before, err := c.measureResources(ctx)
	must(t, err)
	must(t, c.startClients())
	commits := func(n int) {
		for range n {
			if !r.awaitCommits(ctx, c) {
				t.Fatal(r)
			}
		}
	}
	commits(3)
	var traces []*sandbox.Trace
	for _, target := range targets {
		trace, err := sandbox.TraceSyncs(c.process(target).PID(), sandbox.SkipSyncs, filepath.Join(c.dir, target+".strace"))
		must(t, err)
		defer trace.Detach()
		traces = append(traces, trace)
	}
	commits(5)
	f := &Fault{Kind: "skipped syncs and power loss", Target: targets[0], targets: targets, at: load.Now()}
	r.Faults = append(r.Faults, f)
	must(t, cutPower(ctx, c, f))
	for _, trace := range traces {
		n, err := trace.Injected()
		must(t, err)
		skipped += n
	}
	must(t, f.heal(ctx))
	f.Effect = "unsynced files are lost"
	r.awaitCommits(ctx, c) // only to let the cluster recover; it may fail to
	if len(targets) > 1 {  // nodes evaluate their alerts about once a second
		_ = poll(ctx, 10*time.Second, func(ctx context.Context) error {
			alerts, err := c.Client.ListAlerts(ctx)
			lostHistory = slices.ContainsFunc(alerts.GetAlerts(), func(a *pb.Alert) bool { return a.GetName() == "history_lost" })
			if err == nil && !lostHistory {
				err = context.DeadlineExceeded
			}
			return err
		})
	}
	r.check(ctx, c, before)
	return r, skipped, lostHistory
}
