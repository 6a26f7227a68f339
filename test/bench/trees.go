package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/concordat-tx/concordat/test/support/certs"
)

const (
	here       = "here" // the name of this tree
	workerRole = "worker"
)

// tree is a version of the source. Its benchmark program has its clients, its Go library and its setup of a database.
// The other libraries are built from its source.
type tree struct{ name, concordat, bench, source string }

// buildBase builds the program of a commit, and this benchmark with that commit's packages. Those include its test
// support, which sets databases up for that program.
func buildBase(ctx context.Context, base, dir string) tree {
	in := func(dir string) tree {
		return tree{filepath.Base(base), filepath.Join(dir, "concordat"), filepath.Join(dir, "bench"), filepath.Join(dir, "source")}
	}
	built := in(must(filepath.Abs(base)))
	if _, err := os.Stat(built.bench); err == nil {
		return built
	}
	logf("building %s", base)
	dir = must(filepath.Abs(must(os.MkdirTemp(dir, "base"))))
	must(output(ctx, repository(ctx), "bash", "-ec", `set -o pipefail; mkdir "$2/source"
		git archive "$1" | tar -xC "$2/source" --exclude 'test/bench/*.go' --exclude test/bench/spring
		find test/bench -name target -prune -o -type f ! -name 'go.*' -print | xargs cp --parents -t "$2/source"
		go build -C "$2/source" -o "$2/concordat" ./cmd/concordat
		go build -C "$2/source/test/bench" -o "$2/bench" .`, "-", base, dir))
	return in(dir)
}

// repository returns the top directory of this tree.
func repository(ctx context.Context) string {
	return must(output(ctx, ".", "git", "rev-parse", "--show-toplevel"))
}

// output runs a command and returns what it prints.
func output(ctx context.Context, dir, name string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Dir = dir
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s %s: %w: %s", name, strings.Join(args, " "), err, bytes.TrimSpace(stderr.Bytes()))
	}
	return strings.TrimSpace(string(out)), err
}

// handover is what a worker sends at the end of its turn.
type handover struct {
	Round   int // of its next turn
	Results results
}

// worker is the process that runs an experiment for one tree. It gets its settings at the start of each turn.
type worker struct {
	settings
	cmd *exec.Cmd
	in  io.Writer
	out *json.Decoder
}

// runInTurn runs an experiment for each tree, of which this one is the first. One worker works at a time, for one
// measurement, and in each round another one goes first. If one fails, the others continue.
func (o options) runInTurn(ctx context.Context, e experiment, trees []tree) (r results, failed error) {
	r.describe(ctx, e.name, o.settings)
	if !e.compared {
		trees = trees[:1]
	}
	for _, t := range trees {
		for _, build := range e.builds {
			if err := try(func() { build(ctx, t.source) }); err != nil {
				return r, fmt.Errorf("%s of %s: %w", e.name, t.name, err)
			}
		}
	}

	var workers []*worker
	for _, t := range trees {
		w := &worker{settings: o.settings, cmd: exec.CommandContext(ctx, t.bench, workerRole)}
		if e.isolated {
			w.cmd = exec.CommandContext(ctx, "unshare", "--net", t.bench, workerRole)
		}
		w.Experiment = e.name
		w.Tree = t.name
		w.Binary = t.concordat
		w.Source = t.source
		w.Dir = filepath.Join(o.Dir, e.name+"-"+t.name)
		w.Brief = o.Brief || t.name != here
		w.cmd.Stderr = os.Stderr
		w.cmd.Cancel = func() error { return w.cmd.Process.Signal(syscall.SIGTERM) }
		w.in = must(w.cmd.StdinPipe())
		w.out = json.NewDecoder(must(w.cmd.StdoutPipe()))
		if err := w.cmd.Start(); err != nil {
			failed = errors.Join(failed, fmt.Errorf("%s of %s: %w", e.name, t.name, err))
			continue
		}
		workers = append(workers, w)
	}
	for round := 0; len(workers) > 0; {
		first := round % len(workers)
		for _, w := range slices.Concat(workers[first:], workers[:first]) {
			var h handover
			if json.NewEncoder(w.in).Encode(w.settings) == nil && w.out.Decode(&h) == nil {
				round = h.Round
				r.Figures = append(r.Figures, h.Results.Figures...)
				r.Programs = append(r.Programs, h.Results.Programs...)
				continue
			}
			workers = slices.DeleteFunc(workers, func(other *worker) bool { return other == w })
			if err := w.cmd.Wait(); err != nil {
				failed = errors.Join(failed, fmt.Errorf("%s of %s failed: %w", e.name, w.Tree, err))
			}
		}
	}
	return r, failed
}

// bench is an experiment in its worker. Its steps return no errors: they call check or must, which end the experiment.
type bench struct {
	settings
	in      *json.Decoder
	out     *json.Encoder
	results results // of this turn
	cleanup []func() error
}

func runWorker(ctx context.Context, _ []string) error {
	b := &bench{in: json.NewDecoder(os.Stdin), out: json.NewEncoder(os.Stdout)}
	os.Stdout = os.Stderr
	defer certs.Setup()()
	return b.experiment(func() {
		check(b.in.Decode(&b.settings))
		check(os.Mkdir(b.Dir, 0o700))
		check(os.Setenv("CONCORDAT_SIGNING_KEYS", rand.Text()+rand.Text())) // for all callers and services
		defer b.turn(0)                                                     // hands the last figures over, and stops no process while another tree is measured
		experimentsNamed(b.Experiment)[0].run(ctx, b)
	})
}

// turn waits until the other trees have had theirs. All trees call it equally often.
func (b *bench) turn(round int) {
	check(b.out.Encode(handover{round, b.results}))
	b.results = results{}
	check(b.in.Decode(&settings{}))
}

// experiment calls f and stops the processes that it started. It deletes their directories unless there is an error.
func (b *bench) experiment(f func()) error {
	err := try(f)
	for _, stop := range slices.Backward(b.cleanup) {
		err = errors.Join(err, stop())
	}
	if err != nil {
		return fmt.Errorf("%s of %s: %w", b.Experiment, b.Tree, err)
	}
	return os.RemoveAll(b.Dir)
}

// atEnd makes the experiment call stop at its end.
func (b *bench) atEnd(stop func() error) { b.cleanup = append(b.cleanup, stop) }

// add records a figure.
func (b *bench) add(system, condition, name string, value float64) {
	b.results.Figures = append(b.results.Figures, figure{b.Experiment, b.Tree, system, condition, name, value})
}

// addTime records and logs a time in milliseconds.
func (b *bench) addTime(system, condition, name string, d time.Duration) {
	b.add(system, condition, name, milliseconds(d))
	logf("%s: %s, %s: %s %s", b.Tree, system, condition, number(milliseconds(d)), name)
}

// noteProgram records the name and version of a program that the experiment uses.
func (b *bench) noteProgram(program string) { b.results.Programs = append(b.results.Programs, program) }
