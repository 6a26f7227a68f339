//go:build linux && soak

package chaos

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/test/chaos/load"
	"github.com/concordat-tx/concordat/test/chaos/sandbox"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

const (
	clientCount   = 2
	workersEach   = 8
	diskMegabytes = 640 // for an hour of transactions, their log and three snapshots
	// exitGrace is how long after a fault a process may still exit because of it.
	exitGrace = 2 * time.Second
	stopGrace = 10 * time.Second
)

var (
	nodes        = []string{"n1", "n2", "n3"}
	participants = []string{"p1", "p2", "p3"}
	children     = slices.Concat(nodes, participants)
)

// testbed is a cluster under load whose processes each have their own network namespace and disk. Its methods end
// the test if the run cannot continue.
type testbed struct {
	*cluster.Cluster
	binary string
	seed   uint64
	// problem reports that the cluster has broken a promise. The run continues.
	problem func(format string, args ...any)

	start          int64 // from load.Now
	network        *sandbox.Network
	disks          map[string]*sandbox.Disk
	runner         *load.Client            // funds the accounts and does the final reads
	clients        []*localcluster.Process // generate the load
	clientsStarted int
	journalsRead   map[string]int64     // the offset of newCommits in each journal
	initial        map[string]resources // before the load, by process
	faults         []*fault

	mu           sync.Mutex
	mayExitUntil map[string]time.Time // by process
}

// startTestbed starts the cluster and the load in dir. They are torn down when the test ends.
func startTestbed(t *testing.T, binary, dir string, seed uint64, problem func(string, ...any)) *testbed {
	c := &testbed{
		binary: binary, seed: seed, problem: problem, start: load.Now(),
		disks: map[string]*sandbox.Disk{}, journalsRead: map[string]int64{}, mayExitUntil: map[string]time.Time{},
	}
	var err error
	c.network, err = sandbox.NewNetwork(children)
	must(t, err)
	t.Cleanup(func() { must(t, c.network.Close()) })
	for _, child := range children {
		c.disks[child], err = sandbox.NewDisk(filepath.Join(dir, child), diskMegabytes)
		must(t, err)
		t.Cleanup(func() { must(t, c.disks[child].Close()) })
	}
	c.Cluster = cluster.Plan(t, localcluster.Config{Binary: binary, Dir: dir, Participants: participants, Host: c.network.Host})
	for _, p := range c.Processes() {
		c.place(p)
	}
	c.StartAll()
	var watcher sync.WaitGroup
	watcher.Go(c.watch)
	t.Cleanup(watcher.Wait)

	c.runner, err = load.NewClient(cluster.Within(t, cluster.Patience), "runner", c.Addresses(), c.journal("runner"))
	must(t, err)
	t.Cleanup(func() { must(t, c.runner.Close()) })
	c.await("the accounts are funded", cluster.Patience, func(ctx context.Context) error {
		if a := c.runner.Transact(ctx, load.Fund, load.AccountOps("put", load.InitialBalance, participants...)); a.Outcome != load.Commit {
			return fmt.Errorf("%s %s", a.Outcome, a.Reason)
		}
		return nil
	})
	c.initial = c.measureResources()
	for range clientCount {
		c.clients = append(c.clients, c.startClient())
	}
	return c
}

// place makes p run in its network namespace.
func (c *testbed) place(p *localcluster.Process) {
	prefix := c.network.Prefix(p.Name)
	var args []string
	if slices.Contains(participants, p.Name) {
		args = []string{"--metrics-listen", c.metricsAddress(p.Name)}
	}
	p.Configure = func(cmd *exec.Cmd) {
		cmd.Args = slices.Concat(prefix, cmd.Args, args)
		cmd.Path, cmd.Err = exec.LookPath(cmd.Args[0])
	}
}

func (c *testbed) process(child string) *localcluster.Process {
	return c.Processes()[slices.Index(children, child)]
}

// startExtra starts a process that is not part of the cluster's plan, and kills it when the test ends.
func (c *testbed) startExtra(name string, commandLine []string, env ...string) *localcluster.Process {
	p := localcluster.NewProcess(name, commandLine[0], c.Dir, commandLine[1:], env)
	c.Restart(p)
	c.T.Cleanup(func() { _ = p.Kill() }) // it may have exited
	return p
}

// startClient starts a client with a new name and a new journal.
func (c *testbed) startClient() *localcluster.Process {
	c.clientsStarted++
	name := fmt.Sprint("c", c.clientsStarted)
	return c.startExtra(name, []string{"/proc/self/exe"}, load.Environment(load.Config{
		Name: name, Nodes: c.Addresses(), Participants: participants, Journal: c.journal(name), Workers: workersEach,
		Seed: c.seed + uint64(c.clientsStarted), Number: int64(c.clientsStarted), Start: c.start,
	}))
}

func (c *testbed) stopClients() {
	for _, p := range c.clients {
		if err := p.Stop(stopGrace); err != nil {
			c.problem("client %s did not exit cleanly: %v", p.Name, err)
		}
	}
}

func (c *testbed) journal(client string) string { return filepath.Join(c.Dir, client+".journal") }

// replay reads the journals of the clients whose names match a pattern.
func (c *testbed) replay(pattern string) *load.Record {
	paths, _ := filepath.Glob(c.journal(pattern))
	record, err := load.Replay(paths...)
	must(c.T, err)
	return record
}

// newCommits counts the commits that the journals have gained since the previous call.
func (c *testbed) newCommits() (n int) {
	paths, _ := filepath.Glob(c.journal("*"))
	for _, path := range paths {
		f, err := os.Open(path)
		must(c.T, err)
		text, err := io.ReadAll(io.NewSectionReader(f, c.journalsRead[path], 1<<40))
		must(c.T, errors.Join(err, f.Close()))
		text = text[:bytes.LastIndexByte(text, '\n')+1]
		c.journalsRead[path] += int64(len(text))
		n += bytes.Count(text, []byte(`"outcome":"COMMIT"`))
	}
	return n
}

// awaitCommits waits for n new commits. It returns an error after timeout.
func (c *testbed) awaitCommits(n int, timeout time.Duration) error {
	c.newCommits() // skip earlier commits
	fresh := 0
	return c.poll(timeout, func(context.Context) error {
		if fresh += c.newCommits(); fresh < n {
			return fmt.Errorf("%d commits within %s", fresh, timeout)
		}
		return nil
	})
}

// expectExit allows processes to exit until the next restartExited.
func (c *testbed) expectExit(targets ...string) {
	for _, target := range targets {
		c.allowExit(target, 24*time.Hour)
	}
}

func (c *testbed) allowExit(child string, d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.mayExitUntil[child] = time.Now().Add(d)
}

// restartExited restarts the targets that have exited. Any later exit is a problem.
func (c *testbed) restartExited(targets ...string) {
	for _, target := range targets {
		if c.process(target).Running() {
			c.allowExit(target, exitGrace)
			continue
		}
		c.Restart(c.process(target))
		c.allowExit(target, 0)
	}
}

// watch reports and restarts processes that exit unexpectedly, until the test ends.
func (c *testbed) watch() {
	for retry.Sleep(c.T.Context(), 50*time.Millisecond) == nil {
		for _, p := range c.Processes() {
			if p.Running() {
				continue
			}
			c.mu.Lock()
			left := time.Until(c.mayExitUntil[p.Name])
			c.mu.Unlock()
			if left > exitGrace || p.Running() { // healing a fault may have just restarted it
				continue
			}
			if left <= 0 {
				c.problem("%s exited unexpectedly (%v): %s", p.Name, p.Wait(), p.Tail(1500))
			}
			if err := p.Start(); err != nil {
				c.problem("restart %s: %v", p.Name, err)
				c.expectExit(p.Name)
			}
		}
	}
}

func (c *testbed) logOf(child string) string { return c.process(child).Tail(math.MaxInt) }

func (c *testbed) metricsAddress(child string) string { return c.network.Host(child) + ":7201" }

// metric returns the sum of the samples that start with prefix in the metrics of a process.
func (c *testbed) metric(ctx context.Context, child, prefix string) (sum float64, err error) {
	header := http.Header{"Connection": {"close"}} // an idle connection would look like a leak
	r := cluster.Request(ctx, http.MethodGet, "https://"+c.metricsAddress(child)+"/metrics", header, "")
	err = fmt.Errorf("%s has no metric %s: status %d, %v", child, prefix, r.Status, r.Err)
	for line := range strings.SplitSeq(r.Body, "\n") {
		if strings.HasPrefix(line, prefix) {
			var value float64
			value, err = strconv.ParseFloat(line[strings.LastIndexByte(line, ' ')+1:], 64)
			sum += value
		}
	}
	return sum, err
}

// poll calls try until it returns nil. After timeout it returns the last error that the timeout did not cause.
func (c *testbed) poll(timeout time.Duration, try func(context.Context) error) (last error) {
	ctx, cancel := context.WithTimeout(c.T.Context(), timeout)
	defer cancel()
	_ = localcluster.Poll(ctx, func() bool {
		if err := try(ctx); err == nil || last == nil || ctx.Err() == nil {
			last = err
		}
		return last == nil
	})
	return last
}

// await is like poll, but ends the test after timeout.
func (c *testbed) await(what string, timeout time.Duration, try func(context.Context) error) {
	c.T.Helper()
	if err := c.poll(timeout, try); err != nil {
		c.T.Fatalf("waiting until %s: %v", what, err)
	}
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
