// Command bench measures Concordat beside other systems on this machine and writes
// docs/performance.md. With -base it compares this tree with another commit.
//
//	make bench
//	make bench BASE=HEAD~1
//	go run . -binary ../../bin/concordat -only throughput -clients 64 -rounds 1
//
// It is a module of its own, so that the program's go.mod does not list what only
// benchmarks need.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/test/bench/baseline"
	"github.com/concordat-tx/concordat/test/bench/noop"
	"github.com/concordat-tx/concordat/test/certs"
)

// bench is one run.
type bench struct {
	binary, dir, json, docs, base string
	only                          []string
	callers                       []int
	rounds, kills                 int
	inDoubt, outcomes             int
	warmup, duration              time.Duration
	results                       results
}

var experiments = []struct {
	name string
	run  func(context.Context, *bench) error
}{
	{"throughput", throughput}, {"postgres", postgresCost}, {"mariadb", mariaDBCost}, {"tls", tlsCost}, {"scale", scale}, {"interactive", interactiveCost},
	{"failover", failover}, {"in-doubt", inDoubt}, {"retention", retention},
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second signal ends the process at once
	err := run(ctx, os.Args[1:])
	if err != nil && !errors.Is(err, flag.ErrHelp) {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, args []string) error {
	if len(args) > 0 && (args[0] == baseline.Role || args[0] == noop.Role) { // this program also runs the baseline and no-op servers
		local.ExitWithParent()
		if args[0] == noop.Role {
			return noop.Run(ctx, args[1:])
		}
		return baseline.Run(ctx, args[1:])
	}
	b, err := parse(args)
	if err != nil {
		return err
	}
	if b.dir, err = os.MkdirTemp(b.dir, "concordat-bench-"); err != nil {
		return err
	}
	defer certs.Setup()()
	if b.base != "" {
		err = b.compareTrees(ctx)
	} else {
		err = b.runExperiments(ctx)
	}
	if err != nil {
		return fmt.Errorf("%w; data and logs are in %s", err, b.dir)
	}
	return os.RemoveAll(b.dir)
}

func (b *bench) runExperiments(ctx context.Context) error {
	if b.json != "" {
		if err := b.results.read(b.json); err != nil {
			return err
		}
	}
	b.results.describe(b)
	for _, e := range experiments {
		if slices.Contains(b.only, e.name) {
			if err := e.run(ctx, b); err != nil {
				fmt.Print(b.results.page()) // what was measured before
				return fmt.Errorf("%s: %w", e.name, err)
			}
		}
	}
	if b.json != "" {
		if err := b.results.write(b.json); err != nil {
			return err
		}
	}
	if b.docs != "" {
		return b.results.writePage(b.docs)
	}
	fmt.Print(b.results.page())
	return nil
}

func parse(args []string) (*bench, error) {
	b := &bench{}
	var names []string
	for _, e := range experiments {
		names = append(names, e.name)
	}
	flags := flag.NewFlagSet("bench", flag.ContinueOnError)
	flags.StringVar(&b.binary, "binary", "", "the concordat program (not with -base)")
	flags.StringVar(&b.base, "base", "", "compare this tree with this commit, and measure nothing else")
	flags.StringVar(&b.dir, "dir", "", "where to make the data directories (default: the system's place for temporary files)")
	flags.StringVar(&b.json, "json", "", "a file with the figures: those of earlier runs are kept, those of this run are added")
	flags.StringVar(&b.docs, "docs", "", "write the report to this file (default: to standard output)")
	only := flags.String("only", strings.Join(names, ","), "the experiments to run")
	callers := flags.String("clients", "1,16,64,256,1024", "numbers of clients; with -base always 1, 2, 16, 64 and 256")
	flags.IntVar(&b.rounds, "rounds", 3, "how often throughput is measured; with -base how often everything is")
	flags.IntVar(&b.kills, "kills", 10, "how often leaders are killed")
	flags.IntVar(&b.inDoubt, "in-doubt", 100_000, "transactions in doubt when a leader is killed")
	flags.IntVar(&b.outcomes, "outcomes", fsm.DefaultRetentionOutcomes, "outcomes that the nodes keep when one is restarted")
	flags.DurationVar(&b.warmup, "warmup", 600*time.Millisecond, "warm-up time before each measurement")
	flags.DurationVar(&b.duration, "duration", 3*time.Second, "length of each measurement")
	if err := flags.Parse(args); err != nil {
		return nil, err
	}
	for _, n := range strings.Split(*callers, ",") {
		count, err := strconv.Atoi(n)
		if err != nil || count < 1 {
			return nil, fmt.Errorf("-clients: %q is not a number of clients", n)
		}
		b.callers = append(b.callers, count)
	}
	b.only = strings.Split(*only, ",")
	for _, name := range b.only {
		if !slices.Contains(names, name) {
			return nil, fmt.Errorf("-only: %q is not one of %s", name, strings.Join(names, ", "))
		}
	}
	if flags.NArg() > 0 || b.binary == "" && b.base == "" {
		return nil, errors.New("use -binary with the concordat program, or -base with a commit, and no other arguments")
	}
	var err error
	b.binary, err = filepath.Abs(b.binary)
	return b, err
}

func (b *bench) logf(format string, args ...any) {
	fmt.Fprintf(os.Stderr, time.Now().Format("15:04:05 ")+format+"\n", args...)
}

func (b *bench) closeTestbed(s *testbed) {
	if err := s.close(); err != nil {
		b.logf("%s: %v", s.dir, err)
	}
}

func openCondition(share float64) string { return fmt.Sprintf("%.0f %% of its peak", 100*share) }

// throughput measures all systems in turn with each number of clients, and then with
// requests at a steady rate.
func throughput(ctx context.Context, b *bench) error {
	var systems []*system
	for i, start := range []func(context.Context, *testbed) ([]*system, error){startBaseline, startConcordat, startEtcd} {
		s, err := b.newTestbed(fmt.Sprintf("throughput-%d", i+1))
		if err != nil {
			return err
		}
		defer b.closeTestbed(s)
		started, err := start(ctx, s)
		if err != nil {
			return err
		}
		systems = append(systems, started...)
	}
	for range b.rounds {
		peaks := map[*system]float64{}
		for _, callers := range b.callers {
			for _, s := range systems {
				n := s.clientCount(callers)
				if n == 0 {
					continue
				}
				if err := b.measure(ctx, s, clients(n), n, 0); err != nil {
					return err
				}
				rates := b.results.values(s.name, clients(n), perSecond)
				peaks[s] = max(peaks[s], rates[len(rates)-1])
			}
		}
		for _, share := range []float64{0.5, 0.8} {
			for _, s := range systems {
				if peaks[s] == 0 || s.fixedClients > 0 {
					continue
				}
				if err := b.measure(ctx, s, openCondition(share), connections*callersPerConnection, share*peaks[s]); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// scale measures transactions with more branches and with larger payloads.
func scale(ctx context.Context, b *bench) error {
	s, err := b.newTestbed("scale")
	if err != nil {
		return err
	}
	defer b.closeTestbed(s)
	systems, err := startScale(ctx, s)
	if err != nil {
		return err
	}
	for _, system := range systems {
		if err := b.measure(ctx, system, clients(64), 64, 0); err != nil {
			return err
		}
	}
	return nil
}
