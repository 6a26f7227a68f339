package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/bench"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/explain"
)

// openConcurrency is the default of --concurrency in an open loop: high, so that --rate is the limit.
const openConcurrency = 1024

func newBenchCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "Generate load on a cluster and measure throughput and latency",
		Long: `Generate load on a running cluster. By default, --concurrency clients each send one
operation after another (a closed loop). With --rate, operations are scheduled at that
rate (an open loop), and latency counts from the scheduled time. Progress goes to
stderr once a second, the report to stdout.

A transaction increments a counter and writes a value at each of --branches KV
participants; a read gets one key. The run creates its own keys under bench/. At the
end it checks the counters against the commits and deletes the keys. If a request
returns no outcome, the run resolves the outcome by the transaction's id.

Ctrl-C stops the run and prints a partial report. A second Ctrl-C exits immediately
without deleting the keys.

Exit status: 0 success; 1 error, or a commit was lost or applied twice; 2 bad usage;
4 the cluster is unavailable, or an outcome is still unknown.`,
		Example: `  concordat bench
  concordat bench --concurrency 64 --duration 30s --save before.json
  concordat bench --concurrency 64 --duration 30s --compare before.json
  concordat bench --rate 500 --read-share 0.8 --keys 100000 --skew 0.99 -o json`,
	}
	a.nodesFlags(cmd)
	f, flags := &benchFlags{}, cmd.Flags()
	flags.StringSliceVar(&f.cfg.Participants, "participants", nil, "names of the KV participants to use (default: all active ones)")
	flags.IntVar(&f.cfg.Branches, "branches", 2, "number of participants per transaction, 1 to 64")
	flags.IntVar(&f.cfg.Concurrency, "concurrency", 16,
		fmt.Sprintf("maximum number of operations in flight, 1 to %d; with --rate the default is %d", bench.MaxConcurrency, openConcurrency))
	flags.Float64Var(&f.cfg.Rate, "rate", 0, "operations to start per second (default: as fast as --concurrency allows)")
	flags.StringVar(&f.cfg.Arrivals, "arrivals", bench.Poisson, "spacing of operations with --rate: poisson or even")
	flags.IntVar(&f.cfg.Backlog, "backlog", 10_000, "maximum number of operations queued for sending with --rate; further ones are dropped")
	flags.DurationVar(&f.cfg.Duration, "duration", 10*time.Second, "how long to measure, 100ms to 24h")
	flags.DurationVar(&f.cfg.Warmup, "warmup", 2*time.Second, "how long to run the load before measuring, at most 1h")
	flags.IntVar(&f.cfg.Payload, "payload", 100, "size in bytes of the value that each branch writes, 0 to 16384")
	flags.Float64Var(&f.cfg.ReadShare, "read-share", 0, "fraction of operations that are single-key reads, 0 to 1")
	flags.IntVar(&f.cfg.Keys, "keys", 10_000, "number of keys per participant, 1 to 1000000")
	flags.StringVar(&f.skew, "skew", "uniform", "key distribution: uniform, or a Zipf exponent such as 0.99")
	flags.StringVar(&f.wait, "wait", "decided", waitUsage)
	flags.DurationVar(&f.cfg.Timeout, "timeout", fsm.DefaultTimeout, "time that participants have to vote on a transaction, 50ms to 60s")
	flags.DurationVar(&f.cfg.Deadline, "deadline", rpc.DefaultDeadline, "how long to wait for each response, 50ms to 10m")
	flags.Uint64Var(&f.cfg.Seed, "seed", 0, "random seed; the same seed repeats the same operations (default: random)")
	flags.BoolVar(&f.cfg.Keep, "keep", false, "do not delete the benchmark's keys at the end")
	flags.BoolVar(&f.quiet, "quiet", false, "do not print progress")
	flags.StringVar(&f.save, "save", "", "also write the report as JSON to this file, overwriting it")
	flags.StringVar(&f.compare, "compare", "", "compare the results with this file, written earlier by --save")
	return a.printing(cmd, func([]string) (*output, error) {
		if err := f.complete(a, flags.Changed); err != nil {
			return nil, usageError(err)
		}
		return f.run(cmd.Context(), a)
	})
}

type benchFlags struct {
	cfg           bench.Config
	skew, wait    string
	save, compare string
	quiet         bool
	earlier       *bench.Report // from --compare
}

// complete validates the flags and fills in f.cfg and f.earlier.
func (f *benchFlags) complete(a *app, changed func(flag string) bool) (err error) {
	if f.cfg.Open() && !changed("concurrency") {
		f.cfg.Concurrency = openConcurrency
	}
	if changed("rate") && !f.cfg.Open() {
		return fmt.Errorf("--rate: more than 0 and at most %d, got %v", int(bench.MaxRate), f.cfg.Rate)
	}
	for _, name := range []string{"arrivals", "backlog"} {
		if changed(name) && !f.cfg.Open() {
			return fmt.Errorf("--%s: only with --rate", name)
		}
	}
	if !changed("seed") {
		f.cfg.Seed = rand.Uint64()
	}
	if f.cfg.Wait, err = parseWait(f.wait); err != nil {
		return err
	}
	f.cfg.Skew, err = bench.ParseSkew(f.skew)
	if err := cmp.Or(err, f.cfg.Validate()); err != nil {
		return fmt.Errorf("--%w", err)
	}
	if f.compare != "" {
		content, err := os.ReadFile(f.compare)
		if err == nil {
			f.earlier, err = bench.ParseReport(content)
		}
		if err != nil {
			return fmt.Errorf("--compare %s: %w", f.compare, err)
		}
	}
	if info, err := os.Stat(f.save); err == nil && !info.Mode().IsRegular() {
		return fmt.Errorf("--save %s: is not a regular file", f.save)
	}
	if _, err := os.Stat(filepath.Dir(f.save)); f.save != "" && err != nil {
		return fmt.Errorf("--save %s: %w", f.save, err)
	}
	return a.checkNodes()
}

func (f *benchFlags) run(ctx context.Context, a *app) (*output, error) {
	creds, err := a.clientCredentials()
	if err != nil {
		return nil, err
	}
	f.cfg.Nodes, f.cfg.Dial = a.addresses(), []rpc.DialOption{rpc.WithCredentials(creds)}
	if !f.quiet {
		f.cfg.Stage = func(stage string) { fmt.Fprintln(a.stderr, printable(stage)) }
		f.cfg.Stage(fmt.Sprint("seed ", f.cfg.Seed))
	}
	report, err := bench.Run(ctx, f.cfg)
	if ctx.Err() != nil && err != nil {
		return nil, errors.New("bench: interrupted before the load started")
	}
	if err != nil {
		return nil, fmt.Errorf("bench: %w", err)
	}
	if f.earlier != nil {
		report.Comparison = bench.Compare(f.earlier, report)
	}
	out := benchOutput(report)
	if c := report.Comparison; a.format == formatJSON && c != nil && len(c.Differences) > 0 {
		out.note = line("concordat: the compared runs have different settings: %s", strings.Join(c.Differences, "; "))
	}
	if f.save != "" {
		content, err := json.MarshalIndent(report, "", "  ")
		if err == nil {
			err = os.WriteFile(f.save, append(content, '\n'), 0o644)
		}
		out.err = errors.Join(prefixed("--save", err), out.err)
	}
	return out, nil
}

// benchOutput returns the report, with an error if it shows that the run has failed.
func benchOutput(r *bench.Report) *output {
	out := show(r, benchText(r))
	switch {
	case r.Check.Error == "" && !r.Check.OK:
		out.err = errors.New("bench: the counters do not match the commits: a commit is lost or was applied twice; " +
			"please keep the data and the logs of the nodes and participants")
	case r.UnknownOutcomes.Unresolved > 0:
		out.err = statusError{fmt.Errorf("bench: %d outcomes are still unknown", r.UnknownOutcomes.Unresolved), exitUnavailable}
	case r.Check.Error != "":
		out.err = statusError{fmt.Errorf("bench: the counters could not be read: %s", printable(r.Check.Error)), exitUnavailable}
	case r.Counts.Commits+r.Counts.Aborts+r.Counts.Reads == 0 && !r.Interrupted:
		out.err = statusError{errors.New("bench: all operations failed"), exitUnavailable}
	}
	return out
}

func benchText(r *bench.Report) *text {
	s, c := r.Settings, r.Counts
	loop := fmt.Sprintf("closed loop of %d", s.Concurrency)
	if s.RatePerSecond > 0 {
		loop = fmt.Sprintf("open loop, %v/s %s, at most %d in flight", s.RatePerSecond, s.Arrivals, s.Concurrency)
	}
	skew := cmp.Or(explain.IfSet("Zipf s=%v", s.Skew), "uniform")
	t := line("%s; %d of %d participants per transaction; %.3g%% reads; %d keys, %s; %d bytes; wait %s; seed %d",
		loop, s.Branches, len(s.Participants), 100*s.ReadShare, s.Keys, skew, s.PayloadBytes, strings.ToLower(s.Wait), r.Seed)
	if r.Interrupted {
		t.line("INTERRUPTED: measured for %.1f s of %v s", r.MeasuredSeconds, s.DurationSeconds)
	}

	t.line("\nmeasured\t%.1f s", r.MeasuredSeconds)
	t.line("throughput\t%.1f commits/s, %.1f reads/s", r.Throughput.CommitsPerSecond, r.Throughput.ReadsPerSecond)
	t.row("commits", c.Commits)
	t.row("aborts", byReason(c.Aborts, r.AbortsByReason))
	t.row("refusals", byReason(c.Refusals, r.RefusalsByReason))
	t.row("unknown", c.Unknown)
	if s.ReadShare > 0 {
		t.row("reads", c.Reads)
		t.row("failed reads", byReason(c.FailedReads, r.FailedReadsByReason))
	}
	if r.OpenLoop != nil {
		t.line("offered\t%.1f operations/s, deepest backlog %d", r.OpenLoop.OfferedPerSecond, r.OpenLoop.BacklogDeepest)
		t.line("never sent\t%d: %d backlog full, %d still queued at the end", c.Overflow+c.Unsent, c.Overflow, c.Unsent)
	}

	t.line("").benchLatencies(r.Latency)
	t.line("").benchCheck(r)
	if r.Comparison != nil {
		t.line("").benchComparison(r.Comparison)
	}
	return t.lines("\nNote: %s.", r.Notes...)
}

// byReason formats a total and, if it has any, its parts.
func byReason(total int64, counts map[string]int64) string {
	parts := mapped(slices.Sorted(maps.Keys(counts)), func(reason string) string { return fmt.Sprintf("%d %s", counts[reason], reason) })
	return fmt.Sprint(total, explain.IfSet(": %s", strings.Join(parts, ", ")))
}

// benchLatencies adds the quantiles of all outcomes, and the histograms of commits and reads.
func (t *text) benchLatencies(all map[string]bench.Latency) {
	us := bench.MicrosText
	t.header("latency", "count", "min", "mean", "p50", "p90", "p99", "p99.9", "max")
	for _, name := range bench.LatencyNames {
		if l, has := all[name]; has {
			t.row(name, l.Count, us(l.MinUS), us(int64(l.MeanUS)), us(l.P50US), us(l.P90US), us(l.P99US), us(l.P999US), us(l.MaxUS))
		}
	}
	for _, name := range []string{"commit", "read"} {
		l, most := all[name], int64(1)
		if l.Count > 0 {
			t.line("\n%s latency", name)
		}
		for _, b := range l.Histogram {
			most = max(most, b.Count)
		}
		for _, b := range l.Histogram {
			bar := strings.Repeat("#", max(0, int((b.Count*40+most-1)/most)))
			t.line("  <= %-8s %-40s %d (%.3g%%)", us(b.UpToUS), bar, b.Count, 100*float64(b.Count)/float64(l.Count))
		}
	}
}

// benchCheck adds the unknown outcomes and the result of the data check.
func (t *text) benchCheck(r *bench.Report) {
	if u := r.UnknownOutcomes; u.Total > 0 {
		t.line("requests without an outcome: %d; resolved by id: %d committed, %d aborted, %d still unknown", u.Total, u.Committed, u.Aborted, u.Unresolved)
		for _, id := range u.UnresolvedIDs {
			t.line("  unknown: %s since %d: %s", id.ID, id.Since, id.Why)
		}
	}
	switch c := r.Check; {
	case c.Error != "":
		t.line("check: not done: %s", c.Error)
	case c.OK:
		counts := mapped(c.Participants, func(p bench.CheckCount) string { return fmt.Sprintf("%s %d", p.Participant, p.Found) })
		t.line("check: every commit was applied exactly once: %s", strings.Join(counts, ", "))
	default:
		t.line("CHECK FAILED: %d reads missed their key", c.MissingReads)
		for _, p := range c.Participants {
			t.line("  %s: %d commits (and %d unknown), but the counters sum up to %d", p.Participant, p.Commits, p.Unresolved, p.Found)
		}
	}
	if r.KeysLeft {
		t.line("keys are left under %s", r.KeyPrefix)
	}
}

func (t *text) benchComparison(c *bench.Comparison) {
	t.line("compared with the run of %s", c.EarlierStartedAt).header("metric", "then", "now", "ratio")
	for _, r := range c.Ratios {
		earlier, now, ratio := fmt.Sprintf("%.1f", r.Earlier), fmt.Sprintf("%.1f", r.Now), ""
		name, isTime := strings.CutSuffix(r.Name, "_us")
		if isTime {
			earlier, now = bench.MicrosText(int64(r.Earlier)), bench.MicrosText(int64(r.Now))
		}
		if r.Ratio != nil {
			ratio = fmt.Sprintf("%.2f", *r.Ratio)
		}
		t.row(name, earlier, now, ratio)
	}
	t.lines("WARNING: the runs differ: %s", c.Differences...)
}
