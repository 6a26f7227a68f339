package bench

import (
	"context"
	"errors"
	"reflect"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/concordat-tx/concordat/cmd/concordat/local"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/retry"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(tests{m}) }

type tests struct{ *testing.M }

func (t tests) Run() int { return cluster.Main(t.M, cluster.Build()) }

// testCluster is one node with three participants.
type testCluster struct{ *cluster.Cluster }

// measure runs a load concurrently with disturb and checks the invariants of every report.
func (c *testCluster) measure(t *testing.T, ctx context.Context, cfg Config, disturb func(*run)) *Report {
	t.Helper()
	r := newRun(cfg)
	defer r.close()
	r.cfg.Deadline = cluster.Patience // a short deadline is meant for the load only
	if err := errors.Join(cfg.Validate(), r.prepare(ctx)); err != nil {
		t.Fatal(err)
	}
	r.cfg.Deadline = cfg.Deadline
	var disturbing sync.WaitGroup
	if disturb != nil {
		disturbing.Go(func() { disturb(r) })
	}
	report := r.measure(ctx)
	disturbing.Wait()
	n := report.Counts
	if !report.Check.OK || report.UnknownOutcomes.Unresolved > 0 {
		t.Errorf("check %+v, unknown outcomes %+v", report.Check, report.UnknownOutcomes)
	}
	for name, n := range map[string]int64{"commit": n.Commits, "abort": n.Aborts, "read": n.Reads, "failed": n.Refusals + n.Unknown + n.FailedReads} {
		if got := report.Latency[name].Count; got != n {
			t.Errorf("%d latencies of kind %s, want %d", got, name, n)
		}
	}
	if cfg.Keep {
		c.compareWithData(t, report)
	}
	return report
}

// compareWithData sums the counters independently of the run's own check.
func (c *testCluster) compareWithData(t *testing.T, r *Report) {
	t.Helper()
	branches := int64(0)
	for _, p := range r.Check.Participants {
		found := int64(0)
		for key, value := range c.scan(t, p.Participant, r.KeyPrefix+"n/") {
			n, err := strconv.ParseInt(value, 10, 64)
			if err != nil {
				t.Fatalf("%s holds %s under %s", p.Participant, value, key)
			}
			found += n
		}
		if found != p.Commits || found != p.Found {
			t.Errorf("%s: the counters sum up to %d, the report says %d commits and %d found", p.Participant, found, p.Commits, p.Found)
		}
		branches += found
	}
	if each := int64(r.Settings.Branches); branches%each != 0 || branches < r.Counts.Commits*each {
		t.Errorf("%d branches in the data, but %d measured commits of %d each", branches, r.Counts.Commits, each)
	}
}

// scan returns the keys under a prefix once no lock is held.
func (c *testCluster) scan(t *testing.T, participant, prefix string) map[string]string {
	t.Helper()
	sub := c.For(t)
	sub.Settled(cluster.Patience)
	return sub.Scan(participant, prefix)
}

// pause stops a participant until resume is called.
func (c *testCluster) pause(t *testing.T, name string) (resume func()) {
	err := c.Participants[name].Pause()
	return func() {
		if err := errors.Join(err, c.Participants[name].Resume()); err != nil {
			t.Error(err)
		}
	}
}

func await(t *testing.T, holds func() bool) {
	t.Helper()
	eventually.True(t, "the condition holds", holds)
}

// The subtests run sequentially on one cluster.
func TestLoads(t *testing.T) {
	c := &testCluster{cluster.Start(t, local.Config{Nodes: 1, Participants: []string{"a", "b", "c"}})}
	for name, tc := range map[string]struct {
		change func(*Config)
		ok     func(*Report) bool
	}{
		"closed loop": {
			func(c *Config) { c.Warmup, c.Branches, c.Wait = 300*time.Millisecond, 3, pb.Wait_COMPLETED },
			func(r *Report) bool { // every transaction uses all participants; warm-up commits are not measured
				p := r.Check.Participants
				return r.Counts.Commits > 0 && r.Counts.Reads == 0 && r.OpenLoop == nil && r.MeasuredSeconds == r.Settings.DurationSeconds &&
					p[0].Commits > r.Counts.Commits && p[0].Commits == p[1].Commits && len(c.scan(t, "a", r.KeyPrefix+"v/")) == 100
			},
		},
		"open loop": {
			func(c *Config) { c.Rate, c.Arrivals, c.Concurrency = 100, Even, 64 },
			func(r *Report) bool {
				return r.Counts.Operations == int64(100*r.MeasuredSeconds) && r.Counts.Overflow+r.Counts.Unsent == 0 && r.OpenLoop.OfferedPerSecond == 100
			},
		},
		"mostly reads": {
			func(c *Config) { c.Rate, c.Concurrency, c.ReadShare, c.Skew, c.Payload = 100, 64, 0.8, 0.99, 0 },
			func(r *Report) bool {
				return r.Counts.Reads > r.Counts.Commits && r.Counts.Commits > 0 && len(c.scan(t, "a", r.KeyPrefix+"v/")) == 0
			},
		},
		"conflicts": {
			func(c *Config) { c.Keys, c.Branches = 2, 3 },
			func(r *Report) bool { return r.Counts.Commits > 0 && r.Counts.Aborts == 0 },
		},
		"keys are removed": {
			func(c *Config) { c.Keep, c.Keys = false, 700 },
			func(r *Report) bool {
				return !r.KeysLeft && len(c.scan(t, "a", r.KeyPrefix))+len(c.scan(t, "b", r.KeyPrefix))+len(c.scan(t, "c", r.KeyPrefix)) == 0
			},
		},
		"full backlog": {
			func(c *Config) { c.Rate, c.Concurrency, c.Backlog = 20_000, 2, 5 },
			func(r *Report) bool {
				return r.Counts.Overflow > 0 && r.OpenLoop.BacklogDeepest >= 5 && len(r.Notes) > 0
			},
		},
		"chosen participants": {
			func(c *Config) { c.Participants = []string{"c", "a"} },
			func(r *Report) bool {
				return reflect.DeepEqual(r.Settings.Participants, []string{"c", "a"}) && len(r.Check.Participants) == 2
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := c.config()
			tc.change(&cfg)
			r := c.measure(t, t.Context(), cfg, nil)
			for r.Counts.Commits == 0 && !t.Failed() { // the machine was too busy for one commit
				cfg.Duration *= 2
				r = c.measure(t, t.Context(), cfg, nil)
			}
			if !tc.ok(r) {
				t.Errorf("got %+v", r)
			}
		})
	}
	t.Run("interruption", func(t *testing.T) { checkInterruption(t, c) })
	t.Run("unusable participants", func(t *testing.T) { checkParticipants(t, c) })
	t.Run("no coordinated omission", func(t *testing.T) { checkPause(t, c) })
	t.Run("unknown outcomes", func(t *testing.T) { checkUnknown(t, c) })
}

// config returns a short load on the cluster.
func (c *testCluster) config() Config {
	cfg := validConfig()
	cfg.Duration = 500 * time.Millisecond
	cfg.Nodes, cfg.Seed, cfg.Keep, cfg.Timeout, cfg.Deadline = c.Addresses(), 42, true, fsm.MaxTimeout, 2*fsm.MaxTimeout
	return cfg
}

func checkInterruption(t *testing.T, c *testCluster) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	cfg := c.config()
	cfg.Duration, cfg.Rate, cfg.Concurrency = time.Hour, 50, 8
	cfg.Stage = func(text string) {
		if strings.Contains(text, "commits/s") {
			cancel()
		}
	}
	r := c.measure(t, ctx, cfg, nil)
	if !r.Interrupted || r.Counts.Operations == 0 || r.MeasuredSeconds > 3000 || r.MeasuredSeconds <= 0 {
		t.Errorf("interrupted %v, %+v, measured for %g s", r.Interrupted, r.Counts, r.MeasuredSeconds)
	}
}

func checkParticipants(t *testing.T, c *testCluster) {
	for want, change := range map[string]func(*Config){
		"there are 3; got 4":       func(c *Config) { c.Branches = 4 },
		"absent is not registered": func(c *Config) { c.Participants = []string{"a", "absent"} },
	} {
		cfg := c.config()
		change(&cfg)
		if r, err := Run(t.Context(), cfg); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, %v, want %q", r, err, want)
		}
	}
}

// checkPause pauses a participant until 5% of all operations have become due, and then for pause. Concurrency
// is low, so most of them wait in the backlog. Their latency must include that wait, so p99 is at least pause.
func checkPause(t *testing.T, c *testCluster) {
	const (
		pause  = 700 * time.Millisecond
		all    = 400
		enough = all / 20
	)
	cfg := c.config()
	cfg.Participants = []string{"a", "b"}
	cfg.Rate, cfg.Arrivals, cfg.Concurrency, cfg.Duration = 100, Even, 4, all*time.Second/100
	r := c.measure(t, t.Context(), cfg, func(r *run) {
		await(t, func() bool { return r.load.started.Load() >= 10 })
		defer c.pause(t, "a")()
		before := r.load.started.Load()
		await(t, func() bool { return r.load.started.Load() >= before+enough })
		retry.Sleep(t.Context(), pause)
	})
	if l := r.Latency["commit"]; r.Counts.Commits != all || l.P99US < pause.Microseconds() {
		t.Errorf("%+v; p99 is %d us, the pause was %s", r.Counts, l.P99US, pause)
	}
}

// checkUnknown lets requests time out before the prepare timeout. The run must resolve their outcomes by id.
func checkUnknown(t *testing.T, c *testCluster) {
	ctx, endLoad := context.WithCancel(t.Context())
	defer endLoad()
	cfg := c.config()
	cfg.Participants, cfg.Deadline, cfg.Duration = []string{"a", "b"}, 500*time.Millisecond, time.Hour
	r := c.measure(t, ctx, cfg, func(r *run) {
		defer endLoad()
		await(t, func() bool { return r.load.started.Load() >= 10 })
		defer c.pause(t, "b")()
		await(t, func() bool {
			r.stats.mu.Lock()
			defer r.stats.mu.Unlock()
			return r.stats.counts[unknown] > 0
		})
	})
	if u := r.UnknownOutcomes; u.Total == 0 || u.Committed+u.Aborted != u.Total {
		t.Errorf("got %+v", u)
	}
}

func TestNoNodeAnswers(t *testing.T) {
	cfg := validConfig()
	cfg.Nodes, cfg.Deadline = []string{"127.0.0.1:1"}, 100*time.Millisecond
	if _, err := Run(t.Context(), cfg); rpc.ReasonOf(err) != rpc.ReasonUnreachable {
		t.Errorf("got %v", err)
	}
	cfg.Nodes = nil
	if _, err := Run(t.Context(), cfg); rpc.ReasonOf(err) != rpc.ReasonInvalidArgument {
		t.Errorf("got %v", err)
	}
}
