//go:build linux

package chaos

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/test/chaos/load"
	"github.com/concordat-tx/concordat/test/chaos/sandbox"
	"github.com/concordat-tx/concordat/test/cluster"
)

const (
	nodes         = 3
	clients       = 2
	workersEach   = 8
	diskMegabytes = 640 // for an hour of transactions, their log and three snapshots
	// budget is the clients' transaction timeout. It is below quiescenceLimit, so that transactions in flight at
	// the end of the last fault are decided in time.
	budget       = 3 * time.Second
	readyTimeout = 60 * time.Second
	stopGrace    = 10 * time.Second
	pollInterval = 20 * time.Millisecond
)

var participants = []string{"p1", "p2", "p3"}

// testbed is a test cluster whose processes each have their own network namespace and disk, plus the client
// processes.
type testbed struct {
	*cluster.Cluster
	Config
	dir            string
	start          int64
	network        *sandbox.Network
	disks          map[string]*sandbox.Disk
	runner         *load.Client // funds the accounts and does the final reads
	clients        []clientProcess
	clientsStarted int

	mu           sync.Mutex
	mayExitUntil map[string]time.Time // by process
	problems     []string             // found by watch
}

// clientProcess generates load and writes a journal of it.
type clientProcess struct {
	process *local.Process
	journal string
}

// startTestbed starts everything but the clients. It is torn down when the test ends.
func startTestbed(t *testing.T, cfg Config) *testbed {
	t.Helper()
	c := &testbed{Config: cfg, dir: cfg.Dir, start: load.Now(), disks: map[string]*sandbox.Disk{}, mayExitUntil: map[string]time.Time{}}
	var err error
	c.network, err = sandbox.NewNetwork(c.children())
	must(t, err)
	cleanup(t, c.network.Close)
	for _, child := range c.children() {
		c.disks[child], err = sandbox.NewDisk(filepath.Join(c.dir, child), diskMegabytes)
		must(t, err)
		cleanup(t, c.disks[child].Close)
	}
	c.Cluster = cluster.Start(t, local.Config{
		Binary: cfg.Binary, Dir: c.dir, Nodes: nodes, Participants: participants,
		Place: func(child string) local.Place {
			p := local.Place{Host: c.network.Host(child), Prefix: c.network.Prefix(child)}
			if child[0] == 'p' {
				p.Args = []string{"--metrics-listen", c.metricsAddress(child)}
			}
			return p
		},
	})
	journal, err := load.OpenJournal(filepath.Join(c.dir, "runner.journal"))
	must(t, err)
	cleanup(t, journal.Close)
	ctx, cancel := context.WithTimeout(t.Context(), readyTimeout)
	defer cancel()
	c.runner, err = load.NewClient(ctx, "runner", c.Addresses(), journal, budget)
	must(t, err)
	cleanup(t, c.runner.Close)
	cleanup(t, c.killClients)
	var watcher sync.WaitGroup
	watcher.Go(func() { c.watch(t.Context()) })
	t.Cleanup(watcher.Wait)
	var ops []load.Op
	for _, p := range participants {
		for n := range load.Accounts {
			ops = append(ops, load.Op{Participant: p, Do: "put", Key: load.Account(n), Value: load.InitialBalance})
		}
	}
	if _, a := c.runner.Transact(ctx, load.Fund, ops); a.Outcome != load.Commit {
		t.Fatalf("fund the accounts: %s %s", a.Outcome, a.Reason)
	}
	return c
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// cleanup is like t.Cleanup but fails the test if f returns an error.
func cleanup(t *testing.T, f func() error) {
	t.Cleanup(func() {
		if err := f(); err != nil {
			t.Error(err)
		}
	})
}

func (c *testbed) nodeNames() (names []string) {
	for i := range nodes {
		names = append(names, fmt.Sprintf("n%d", i+1))
	}
	return names
}

// children returns the names of the nodes and participants.
func (c *testbed) children() []string { return append(c.nodeNames(), participants...) }

func (c *testbed) process(child string) *local.Process {
	for _, n := range c.Nodes {
		if n.ID == child {
			return n.Process
		}
	}
	return c.Participants[child].Process
}

func (c *testbed) startClients() error {
	c.clients = make([]clientProcess, clients)
	var errs []error
	for i := range c.clients {
		errs = append(errs, c.startClient(i))
	}
	return errors.Join(errs...)
}

func (c *testbed) killClients() (err error) {
	for _, cl := range c.clients {
		if cl.process.Running() {
			err = errors.Join(err, cl.process.Kill())
		}
	}
	return err
}

// startClient starts a client with a new name and a new journal.
func (c *testbed) startClient(i int) error {
	c.clientsStarted++
	name := fmt.Sprintf("c%d", c.clientsStarted)
	self, err := os.Executable()
	if err != nil {
		return err
	}
	journal := filepath.Join(c.dir, name+".journal")
	env, err := load.Environment(load.Config{
		Name: name, Nodes: c.Addresses(), Participants: participants, Journal: journal, Workers: workersEach, Budget: budget,
		Seed: c.Seed + uint64(c.clientsStarted), Number: int64(c.clientsStarted), Start: c.start,
	})
	if err != nil {
		return err
	}
	c.clients[i] = clientProcess{local.NewProcess(name, self, c.dir, nil, []string{env}), journal}
	return c.clients[i].process.Start()
}

// replay reads the journals of all clients.
func (c *testbed) replay() (*load.Record, error) {
	paths, err := filepath.Glob(filepath.Join(c.dir, "*.journal"))
	if err != nil {
		return nil, err
	}
	return load.Replay(paths...)
}

// commits counts the new commits in the journals, and advances each journal's offset in read.
func (c *testbed) commits(read map[string]int64) (n int, err error) {
	paths, err := filepath.Glob(filepath.Join(c.dir, "*.journal"))
	for _, path := range paths {
		f, openErr := os.Open(path)
		if openErr != nil {
			return n, openErr
		}
		text, readErr := io.ReadAll(io.NewSectionReader(f, read[path], 1<<40))
		_ = f.Close() // read-only
		err = errors.Join(err, readErr)
		text = text[:bytes.LastIndexByte(text, '\n')+1]
		read[path] += int64(len(text))
		n += bytes.Count(text, []byte(`"outcome":"COMMIT"`))
	}
	return n, err
}

// exitGrace is how long after a fault a process may still exit because of it.
const exitGrace = 2 * time.Second

// expectExit allows a process to exit until the next restartExited.
func (c *testbed) expectExit(child string) { c.allowExit(child, 24*time.Hour) }

func (c *testbed) allowExit(child string, d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.mayExitUntil[child] = time.Now().Add(d)
}

// restartExited restarts the targets that have exited. Any later exit is a problem.
func (c *testbed) restartExited(targets []string) error {
	var errs []error
	for _, target := range targets {
		if c.process(target).Running() {
			c.allowExit(target, exitGrace)
			continue
		}
		errs = append(errs, c.process(target).Start())
		c.allowExit(target, 0)
	}
	return errors.Join(errs...)
}

// watch reports and restarts processes that exit unexpectedly.
func (c *testbed) watch(ctx context.Context) {
	for sleep(ctx, 50*time.Millisecond) == nil {
		for _, child := range c.children() {
			p := c.process(child)
			if p.Running() {
				continue
			}
			c.mu.Lock()
			left := time.Until(c.mayExitUntil[child])
			c.mu.Unlock()
			if left > exitGrace || p.Running() { // healing a fault may have just restarted it
				continue
			}
			if left <= 0 {
				log := c.logOf(child)
				c.problem("%s exited unexpectedly (%v): %s", child, p.Wait(), log[max(0, len(log)-1500):])
			}
			if err := p.Start(); err != nil {
				c.problem("restart %s: %v", child, err)
				c.expectExit(child)
			}
		}
	}
}

func (c *testbed) problem(format string, args ...any) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.problems = append(c.problems, fmt.Sprintf(format, args...))
}

// logOf returns the log of a process.
func (c *testbed) logOf(child string) string {
	text, err := os.ReadFile(c.process(child).Log)
	if err != nil {
		return err.Error()
	}
	return string(text)
}

func (c *testbed) metricsAddress(child string) string { return c.network.Host(child) + ":7201" }

// metric sums the samples of a process's metric whose label set contains labels.
func (c *testbed) metric(ctx context.Context, child, name, labels string) (sum float64, err error) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+c.metricsAddress(child)+"/metrics", nil)
	if err != nil {
		return 0, err
	}
	req.Close = true // an idle connection would look like a leak
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, fmt.Errorf("metrics of %s: %w", child, err)
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err != nil {
		return 0, fmt.Errorf("metrics of %s: %w", child, err)
	}
	err = fmt.Errorf("%s has no metric %s{%s}", child, name, labels)
	for line := range strings.Lines(string(text)) {
		rest, found := strings.CutPrefix(line, name)
		if !found || rest[0] != ' ' && rest[0] != '{' || !strings.Contains(rest, labels) {
			continue
		}
		value := 0.0
		if _, err := fmt.Sscan(rest[strings.LastIndexByte(rest, ' ')+1:], &value); err != nil {
			return 0, fmt.Errorf("metrics of %s: %q: %w", child, line, err)
		}
		sum, err = sum+value, nil
	}
	return sum, err
}

// sleep waits for d or until ctx is done.
func sleep(ctx context.Context, d time.Duration) error {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-timer.C:
		return nil
	}
}

// poll calls ok until it returns nil. On timeout it returns the last error.
func poll(ctx context.Context, timeout time.Duration, ok func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for {
		err := ok(ctx)
		if err == nil || sleep(ctx, pollInterval) != nil {
			return err
		}
	}
}
