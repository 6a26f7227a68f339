package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	nodebench "github.com/concordat-tx/concordat/node/bench"
	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/test/bench/noop"
	"github.com/concordat-tx/concordat/test/certs"
)

const (
	// slower is the ratio below which a difference is marked.
	slower = 0.95
	// failoverRate is in operations a second, so that one is due soon after the kill.
	failoverRate = 500
)

// tree is one of the two versions of the source that are compared. Nodes and participants are
// built from the same tree, because the protocol between them may differ between versions.
type tree struct {
	name, dir    string
	binary, noop string // its programs
	cluster      *local.Cluster
	noops        []int   // process ids
	postgres     *system // a second cluster, with two PostgreSQL participants
}

// compareTrees measures a commit and this tree in turn and prints a table.
func (b *bench) compareTrees(ctx context.Context) (err error) {
	root, err := output(ctx, ".", "git", "rev-parse", "--show-toplevel")
	if err != nil {
		return err
	}
	base := filepath.Join(b.dir, "base")
	if _, err := output(ctx, root, "git", "worktree", "add", "--detach", base, b.base); err != nil {
		return err
	}
	defer func() {
		_, removeErr := output(context.WithoutCancel(ctx), root, "git", "worktree", "remove", "--force", base)
		err = errors.Join(err, removeErr)
	}()
	trees := []*tree{{name: "base", dir: base}, {name: "here", dir: root}}
	for _, t := range trees {
		s, err := b.newTestbed("run-" + t.name)
		if err != nil {
			return err
		}
		defer b.closeTestbed(s)
		if err := t.start(ctx, s); err != nil {
			return fmt.Errorf("%s: %w", t.name, err)
		}
	}
	for round := range b.rounds {
		b.logf("round %d of %d", round+1, b.rounds)
		for _, measure := range b.comparisons(ctx) {
			for _, t := range trees {
				if err := measure(t); err != nil {
					return fmt.Errorf("%s: %w", t.name, err)
				}
			}
		}
		slices.Reverse(trees) // the second tree runs while the first one still compacts its files
	}
	fmt.Print(b.results.comparison())
	return nil
}

// comparisons returns the measurements of one round.
func (b *bench) comparisons(ctx context.Context) (list []func(*tree) error) {
	for _, kind := range []string{"noop", "kv"} {
		for _, n := range []int{1, 2, 16, 64, 256} {
			list = append(list, func(t *tree) error { return b.measureTree(ctx, t, kind, n, 10_000) })
		}
	}
	list = append(list, func(t *tree) error { return b.measureTree(ctx, t, "kv", 64, hotKeys) })
	for _, n := range []int{1, 16, 64} {
		list = append(list, func(t *tree) error { return b.measure(ctx, t.postgres, "postgres, "+clients(n), n, 0) })
	}
	return append(list, func(t *tree) error { return b.failoverOfTree(ctx, t) })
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

// build builds the tree's programs. Its benchmark program serves the no-op participants.
// An overlay makes them report the kind kv, which concordat bench requires.
func (t *tree) build(ctx context.Context, s *testbed) error {
	t.binary, t.noop = filepath.Join(s.dir, "concordat"), filepath.Join(s.dir, "noop")
	source := filepath.Join(t.dir, "test", "bench", "noop", "noop.go")
	text, err := os.ReadFile(source)
	if err != nil {
		return err
	}
	kv, overlay := filepath.Join(s.dir, "kv.go"), filepath.Join(s.dir, "overlay.json")
	replace, _ := json.Marshal(map[string]any{"Replace": map[string]string{source: kv}}) // cannot fail
	err = errors.Join(
		os.WriteFile(kv, bytes.Replace(text, []byte(`Kind: "noop"`), []byte(`Kind: "kv"`), 1), 0o600),
		os.WriteFile(overlay, replace, 0o600))
	if err != nil {
		return err
	}
	_, err1 := output(ctx, t.dir, "go", "build", "-o", t.binary, ".")
	_, err2 := output(ctx, filepath.Join(t.dir, "test", "bench"), "go", "build", "-overlay", overlay, "-o", t.noop, ".")
	return errors.Join(err1, err2)
}

// start builds the tree and starts both of its clusters. The first has two KV and two no-op participants.
func (t *tree) start(ctx context.Context, s *testbed) error {
	if err := t.build(ctx, s); err != nil {
		return err
	}
	second, err := s.newTestbed("postgres-" + t.name)
	if err != nil {
		return err
	}
	s.atEnd(second.close)
	second.binary = t.binary
	systems, err := startPostgres(ctx, second)
	if err != nil {
		return err
	}
	t.postgres = systems[1]
	t.postgres.name = t.name
	certs.CopyCA(local.CredentialsIn(s.dir))
	t.cluster, err = local.Plan(local.Config{Binary: t.binary, Dir: s.dir, Nodes: nodes, Participants: []string{"kv-1", "kv-2"}})
	if err != nil {
		return err
	}
	s.atEnd(t.cluster.Close)
	for _, n := range t.cluster.Nodes {
		err = errors.Join(err, n.Start())
	}
	for _, p := range t.cluster.Participants {
		err = errors.Join(err, p.Start())
	}
	free, freeErr := freeAddresses(len(noopPair))
	if err := errors.Join(err, freeErr); err != nil {
		return err
	}
	for i, name := range noopPair {
		p, err := s.start(name, t.noop, []string{noop.Role, "-name", name, "-listen", free[i], "-nodes", strings.Join(t.cluster.Addresses(), ",")}, nil)
		if err != nil {
			return err
		}
		t.noops = append(t.noops, p.PID())
	}
	for _, participants := range []string{"noop-1,noop-2", "kv-1,kv-2"} {
		if err := t.awaitReady(ctx, participants); err != nil {
			return err
		}
	}
	return nil
}

// awaitReady waits until a transaction commits.
func (t *tree) awaitReady(ctx context.Context, participants string) error {
	for end := time.Now().Add(startTimeout); ; sleep(ctx, 100*time.Millisecond) {
		r, err := t.load(ctx, participants, "--keys", "10", "--warmup", "0s", "--duration", "100ms", "--deadline", "5s")
		if err == nil && r.Throughput.CommitsPerSecond > 0 {
			return nil
		}
		if time.Now().After(end) || ctx.Err() != nil {
			return fmt.Errorf("no transaction commits: %w", err)
		}
	}
}

// load runs the tree's own concordat bench.
func (t *tree) load(ctx context.Context, participants string, args ...string) (r nodebench.Report, err error) {
	args = append([]string{
		"bench", "--quiet", "--keep", "-o", "json", "--nodes", strings.Join(t.cluster.Addresses(), ","), "--participants", participants,
	}, args...)
	// The exit status is not 0 for no-op participants: their keys cannot be checked.
	out, err := output(ctx, ".", t.binary, args...)
	if parseErr := json.Unmarshal([]byte(out), &r); parseErr != nil {
		return r, errors.Join(err, parseErr)
	}
	return r, nil
}

// usage returns the processor time of the tree's servers and the number of transactions that were decided.
func (t *tree) usage(ctx context.Context) (cpu time.Duration, decided float64, err error) {
	pids := slices.Clone(t.noops)
	for _, p := range t.cluster.Participants {
		pids = append(pids, p.PID())
	}
	for _, n := range t.cluster.Nodes {
		pids = append(pids, n.PID())
		count, _ := metric(ctx, n, "concordat_transactions_total") // a node that has decided nothing does not have it
		decided += count
	}
	u, err := processUsage(pids)
	return u.cpu, decided, err
}

func (b *bench) measureTree(ctx context.Context, t *tree, kind string, callers, keys int) error {
	cpuBefore, decidedBefore, err1 := t.usage(ctx)
	r, err := t.load(ctx, kind+"-1,"+kind+"-2", "--concurrency", fmt.Sprint(callers), "--keys", fmt.Sprint(keys),
		"--warmup", b.warmup.String(), "--duration", b.duration.String())
	cpu, decided, err2 := t.usage(ctx)
	if err := errors.Join(err, err1, err2); err != nil {
		return err
	}
	condition := kind + ", " + clients(callers)
	if keys == hotKeys {
		condition += ", hot keys"
	}
	b.results.add(t.name, condition, perSecond, r.Throughput.CommitsPerSecond)
	b.results.add(t.name, condition, quantileName(50), float64(r.Latency["commit"].P50US)/1000)
	b.results.add(t.name, condition, serverCPU, float64((cpu-cpuBefore).Microseconds())/(decided-decidedBefore))
	b.logf("%s, %s: %.0f/s", t.name, condition, r.Throughput.CommitsPerSecond)
	return nil
}

// failoverOfTree kills the leader under load. The longest latency is the time without an
// answer, since latency counts from when an operation was due.
func (b *bench) failoverOfTree(ctx context.Context, t *tree) error {
	leader, err := t.leader(ctx)
	if err != nil {
		return err
	}
	killed := make(chan error, 1)
	time.AfterFunc(2*time.Second, func() { killed <- leader.Kill() }) // keys are loaded by then
	r, err := t.load(ctx, "noop-1,noop-2", "--keys", "100", "--rate", fmt.Sprint(failoverRate), "--concurrency", "256",
		"--warmup", "0s", "--duration", "4s")
	if err := errors.Join(err, <-killed, leader.Start()); err != nil {
		return err
	}
	b.results.add(t.name, "leader killed", untilAnswer, float64(r.Latency["commit"].MaxUS)/1000)
	b.logf("%s: %.0f ms without an answer after a kill", t.name, float64(r.Latency["commit"].MaxUS)/1000)
	return t.awaitReady(ctx, "noop-1,noop-2")
}

// leader finds the node that leads by its metrics.
func (t *tree) leader(ctx context.Context) (leader *local.Node, err error) {
	err = until(ctx, "a node leads", func(ctx context.Context) (bool, error) {
		for _, n := range t.cluster.Nodes {
			if leads, err := metric(ctx, n, "concordat_leader"); err == nil && leads == 1 {
				leader = n
				return true, nil
			}
		}
		return false, nil
	})
	return leader, err
}

// comparison returns a table of the medians of both trees and their ratio. A ratio is marked if
// this tree is worse by more than 5 % and, in at least three rounds, its values and those of
// the base do not overlap.
func (r *results) comparison() string {
	var b strings.Builder
	b.WriteString("| | | base | here | here/base | |\n|---|---|---:|---:|---:|---|\n")
	for _, name := range []string{perSecond, quantileName(50), serverCPU, untilAnswer} {
		for _, f := range r.conditions(name) {
			if f.System != "base" {
				continue
			}
			base, here := r.values("base", f.Condition, name), r.values("here", f.Condition, name)
			fmt.Fprintf(&b, "| %s | %s | %s | %s | %.2f | %s |\n", f.Condition, name, spread(base), spread(here),
				median(here)/median(base), mark(base, here, name == perSecond))
		}
	}
	return b.String()
}

func mark(base, here []float64, higherIsBetter bool) string {
	if !higherIsBetter {
		base, here = here, base
	}
	if len(base) >= 3 && median(here)/median(base) < slower && slices.Max(here) < slices.Min(base) {
		return "**slower**"
	}
	return ""
}
