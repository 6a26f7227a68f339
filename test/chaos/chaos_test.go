//go:build linux && soak

package chaos

import (
	"context"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/chaos/sandbox"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/history"
	"github.com/concordat-tx/concordat/test/support/seed"
)

// TestChaos injects each cheap kind of fault once. With -duration it injects all kinds repeatedly.
func TestChaos(t *testing.T) {
	selected := slices.DeleteFunc(slices.Clone(kinds), func(k kind) bool {
		if *only != "" {
			return !slices.Contains(strings.Split(*only, ","), k.name)
		}
		return *duration == 0 && !k.short
	})
	if len(selected) == 0 {
		t.Fatalf("-kinds: unknown kind %q", *only)
	}
	dir := t.TempDir()
	repeat := fmt.Sprintf("to repeat this schedule: TEST_SEED=%d go test -tags soak ./test/chaos -count=1 -timeout 0 -v -run TestChaos -duration %s -kinds=%s", seed.Value, *duration, *only)
	t.Log(repeat)
	var firstProblem sync.Once
	var summary string
	t.Cleanup(func() { // runs after the testbed has unmounted its disks and printed the logs
		if t.Failed() {
			to, err := os.MkdirTemp("", "concordat-chaos-failed-")
			if err == nil {
				err = os.CopyFS(to, os.DirFS(dir))
			}
			if err != nil {
				t.Logf("copy the logs and journals: %v", err)
			}
			t.Logf("logs and journals are in %s\n%s%s", to, repeat, summary)
		}
	})
	c := startTestbed(t, *binary, dir, seed.Value, func(format string, args ...any) {
		t.Helper()
		t.Errorf(format, args...)
		firstProblem.Do(func() { summary = "\nthe first problem was: " + fmt.Sprintf(format, args...) })
	})
	c.run(selected, *duration)
	c.check()
}

// TestLyingDisksAreNoticed is a negative control. It turns the syncs of some processes into no-ops and then cuts
// their power, which loses acknowledged transactions. The checks must detect the loss.
func TestLyingDisksAreNoticed(t *testing.T) {
	t.Run("a participant", func(t *testing.T) {
		c := loseSyncedData(t, participants[0])
		_ = c.awaitCommits(freshCommits, recoveryTimeout) // only to let the cluster recover; it may fail to
		c.stopClients()
		problems := 0
		c.problem = func(string, ...any) { problems++ }
		record := c.completeRecord()
		c.checkHistories(record)
		found := history.CheckLists(record.Lists()).Found
		if problems == 0 || found[history.LostAppend]+found[history.IncompatibleOrder]+found[history.RealTime] == 0 {
			t.Errorf("the history does not show the data loss: %d problems, anomalies %v", problems, found)
		}
	})
	// The nodes detect that the participants are ahead of them (P14), or else they have lost decisions.
	t.Run("all nodes", func(t *testing.T) {
		c := loseSyncedData(t, nodes...)
		lost := func(a *pb.Alert) bool { return a.GetName() == "history_lost" }
		err := c.poll(2*recoveryTimeout, func(ctx context.Context) error {
			if alerts, err := c.Client.ListAlerts(ctx); !slices.ContainsFunc(alerts.GetAlerts(), lost) {
				return fmt.Errorf("the alerts are %v, %v", alerts, err)
			}
			return nil
		})
		if c.stopClients(); err != nil && len(c.wrongDecisions(c.completeRecord())) == 0 {
			t.Errorf("the nodes have all decisions, and %v", err)
		}
	})
}

// loseSyncedData runs a load while the targets' syncs are skipped, cuts their power and restarts them.
func loseSyncedData(t *testing.T, targets ...string) *testbed {
	c := startTestbed(t, *binary, t.TempDir(), seed.Value, t.Logf)
	must(t, c.awaitCommits(3*freshCommits, cluster.Patience))
	var traces []*sandbox.Trace
	for _, target := range targets {
		trace, err := sandbox.TraceSyncs(c.process(target), sandbox.SkipSyncs)
		must(t, err)
		traces = append(traces, trace)
	}
	must(t, c.awaitCommits(5*freshCommits, cluster.Patience))
	f := &fault{targets: targets}
	cutPower(c, f)
	skipped := 0
	for _, trace := range traces {
		skipped += trace.Detach()
	}
	if skipped == 0 {
		t.Fatal("no sync was skipped: the run proves nothing")
	}
	f.heal()
	return c
}

// TestLeaderStays checks that a slow leader does not give way unless a majority is healthier (ADR 0086).
func TestLeaderStays(t *testing.T) {
	for name, inject := range map[string]func(c *testbed, leader string){
		"saturated CPU": func(c *testbed, _ string) {
			for i := range 8 * runtime.NumCPU() {
				c.startExtra(fmt.Sprint("spin-", i), []string{"sh", "-c", "while :; do :; done"})
			}
		},
		"all disks slow": func(c *testbed, _ string) {
			for _, node := range nodes {
				c.T.Cleanup(delaySyncs(slowSync)(c, node, nil))
			}
		},
		"slow leader and a follower down": func(c *testbed, leader string) {
			follower := nodesExcept(leader)[0]
			c.expectExit(follower)
			c.Kill(c.process(follower))
			c.T.Cleanup(delaySyncs(slowSync)(c, leader, nil))
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := startTestbed(t, *binary, t.TempDir(), seed.Value, t.Errorf)
			must(t, c.awaitCommits(freshCommits, cluster.Patience))
			leader := c.MustLead()
			term := func() uint64 {
				status, err := c.Client.Status(cluster.Within(t, cluster.Patience), leader.RPC)
				must(t, err)
				return status.GetTerm()
			}

			before := term()
			inject(c, leader.ID)
			rate := c.commitRate(*stayFor)
			t.Logf("%.1f commits a second", rate)
			if after := term(); after != before || rate == 0 {
				t.Errorf("term %d after term %d, with %.1f commits a second", after, before, rate)
			}
		})
	}
}
