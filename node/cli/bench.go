package cli

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/bench"
	"github.com/concordat-tx/concordat/rpc"
)

// openConcurrency is the default of --concurrency in an open loop: high, so that --rate is the limit.
const openConcurrency = 1024

type benchFlags struct {
	cfg           bench.Config
	nodes         []string
	skew, wait    string
	save, compare string
	quiet         bool
}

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
	f := &benchFlags{}
	a.nodesFlag(cmd, &f.nodes)
	out := a.outputFlag(cmd)
	f.addTo(cmd.Flags())
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if err := f.complete(cmd, a); err != nil {
			return err
		}
		return f.run(cmd.Context(), out)
	}
	return cmd
}

func (f *benchFlags) addTo(flags *pflag.FlagSet) {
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
}

// complete validates the flags and fills in f.cfg.
func (f *benchFlags) complete(cmd *cobra.Command, a *app) (err error) {
	changed := cmd.Flags().Changed
	if f.cfg.Open() && !changed("concurrency") {
		f.cfg.Concurrency = openConcurrency
	}
	if changed("rate") && !(f.cfg.Rate > 0) {
		return usageErrorf("--rate: more than 0 and at most %d, got %v", int(bench.MaxRate), f.cfg.Rate)
	}
	for _, name := range []string{"arrivals", "backlog"} {
		if changed(name) && !f.cfg.Open() {
			return usageErrorf("--%s: only with --rate", name)
		}
	}
	if !changed("seed") {
		f.cfg.Seed = rand.Uint64()
	}
	if f.cfg.Skew, err = bench.ParseSkew(f.skew); err != nil {
		return usageErrorf("--%w", err)
	}
	if f.cfg.Wait, err = parseWait(f.wait); err != nil {
		return err
	}
	if err := f.cfg.Validate(); err != nil {
		return usageErrorf("--%w", err)
	}
	f.cfg.Nodes = a.nodesOr(f.nodes)
	client, err := a.dial(f.nodes) // only to validate the addresses
	if err != nil {
		return err
	}
	creds, err := a.tls.client()
	f.cfg.Dial = []rpc.DialOption{rpc.WithCredentials(creds)}
	return errors.Join(err, client.Close())
}

func (f *benchFlags) run(ctx context.Context, out *output) error {
	var earlier *bench.Report
	if f.compare != "" {
		text, err := os.ReadFile(f.compare)
		if err == nil {
			earlier, err = bench.ReadReport(bytes.NewReader(text))
		}
		if err != nil {
			return usageErrorf("--compare %s: %w", f.compare, err)
		}
	}
	if err := checkSave(f.save); f.save != "" && err != nil {
		return usageErrorf("--save %s: %w", f.save, err)
	}
	f.cfg.Stage = func(text string) {
		if !f.quiet {
			fmt.Fprintln(out.app.stderr, printable(text))
		}
	}
	f.cfg.Stage(fmt.Sprintf("seed %d", f.cfg.Seed))
	report, err := bench.Run(ctx, f.cfg)
	if ctx.Err() != nil && err != nil {
		return errors.New("bench: interrupted before the load started")
	}
	if err != nil {
		return fmt.Errorf("bench: %w", err)
	}
	if earlier != nil {
		report.Comparison = bench.Compare(earlier, report)
	}
	return errors.Join(saveBenchReport(f.save, report), f.show(out, report))
}

// show prints the report and returns the error that determines the exit status.
func (f *benchFlags) show(out *output, r *bench.Report) error {
	if err := out.print(r, func(w io.Writer) { _ = r.WriteTable(w) }); err != nil {
		return err
	}
	if out.format == formatJSON && r.Comparison != nil && len(r.Comparison.Differences) > 0 {
		fmt.Fprintf(out.app.stderr, "concordat: the compared runs have different settings: %s\n",
			printable(strings.Join(r.Comparison.Differences, "; ")))
	}
	return benchStatus(out, r)
}

func benchStatus(out *output, r *bench.Report) error {
	problem := ""
	switch {
	case r.Check.Error == "" && !r.Check.OK:
		return errors.New("bench: the counters do not match the commits: a commit is lost or was applied twice; " +
			"please keep the data and the logs of the nodes and participants")
	case r.UnknownOutcomes.Unresolved > 0:
		problem = fmt.Sprintf("%d outcomes are still unknown", r.UnknownOutcomes.Unresolved)
	case r.Check.Error != "":
		problem = "the counters could not be read: " + r.Check.Error
	case !r.Answered() && !r.Interrupted:
		problem = "all operations failed"
	default:
		return nil
	}
	fmt.Fprintf(out.app.stderr, "concordat: bench: %s\n", printable(problem))
	return &statusError{exitUnavailable}
}

// checkSave rejects an unusable --save path before the run starts.
func checkSave(name string) error {
	if info, err := os.Stat(name); err == nil && !info.Mode().IsRegular() {
		return errors.New("is not a regular file")
	}
	_, err := os.Stat(filepath.Dir(name))
	return err
}

func saveBenchReport(name string, r *bench.Report) error {
	if name == "" {
		return nil
	}
	text, err := json.MarshalIndent(r, "", "  ")
	if err == nil {
		err = os.WriteFile(name, append(text, '\n'), 0o644)
	}
	if err != nil {
		return fmt.Errorf("--save: %w", err)
	}
	return nil
}
