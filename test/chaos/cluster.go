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
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/test/chaos/load"
	"github.com/concordat-tx/concordat/test/chaos/place"
)

const (
	nodes         = 3
	clients       = 2
	workersEach   = 8
	diskMegabytes = 640 // for an hour of transactions, their log and three snapshots
	// budget of the clients' transactions: less than settleWithin, so that what is
	// undecided when the last fault ends is decided by then.
	budget       = 3 * time.Second
	readyWithin  = 60 * time.Second
	stopGrace    = 10 * time.Second
	pollInterval = 20 * time.Millisecond
)

var participants = []string{"p1", "p2", "p3"}

// cluster is three nodes and three participants, each with a network and a disk of its own,
// and the clients' processes.
type cluster struct {
	*local.Cluster
	Config
	dir     string
	start   int64
	network *place.Network
	disks   map[string]*place.Disk
	admin   *client.Client
	own     *load.Client // fills the accounts, learns outcomes and reads all data in the end
	clients []clientProcess
	made    int // clients so far
	closers []func() error

	mu       sync.Mutex
	allowed  map[string]time.Time // processes that may end, until then
	problems []string             // that the watcher has found
}

// clientProcess generates load and writes a journal of it.
type clientProcess struct {
	process *local.Process
	journal string
}

// startCluster starts everything but the clients.
func startCluster(ctx context.Context, cfg Config) (c *cluster, err error) {
	c = &cluster{Config: cfg, dir: cfg.Dir, start: load.Now(), disks: map[string]*place.Disk{}, allowed: map[string]time.Time{}}
	defer func() {
		if err != nil {
			err = errors.Join(err, c.close())
		}
	}()
	if c.network, err = place.NewNetwork(c.children()); err != nil {
		return c, err
	}
	c.onClose(c.network.Close)
	for _, child := range c.children() {
		if c.disks[child], err = place.NewDisk(filepath.Join(c.dir, child), diskMegabytes); err != nil {
			return c, err
		}
		c.onClose(c.disks[child].Close)
	}
	ready, cancel := context.WithTimeout(ctx, readyWithin)
	defer cancel()
	c.Cluster, err = local.Start(ready, local.Config{
		Binary: cfg.Binary, Dir: c.dir, Nodes: nodes, Participants: participants,
		ServerArgs: []string{"--insecure"}, ParticipantArgs: []string{"--insecure"},
		Place: func(child string) local.Place {
			p := local.Place{Host: c.network.Host(child), Prefix: c.network.Prefix(child)}
			if child[0] == 'p' {
				p.Args = []string{"--metrics-listen", c.metricsAddress(child)}
			}
			return p
		},
	})
	if err != nil {
		return c, err
	}
	c.onClose(c.Cluster.Close)
	if c.admin, err = c.Client(); err != nil {
		return c, err
	}
	c.onClose(c.admin.Close)
	journal, err := load.OpenJournal(filepath.Join(c.dir, "runner.journal"))
	if err != nil {
		return c, err
	}
	c.onClose(journal.Close)
	if c.own, err = load.NewClient(ready, "runner", c.Addresses(), journal, budget); err != nil {
		return c, err
	}
	c.onClose(c.own.Close)
	c.onClose(c.killClients)
	watching, stop := context.WithCancel(context.Background())
	var watcher sync.WaitGroup
	watcher.Go(func() { c.watch(watching) })
	c.onClose(func() error {
		stop()
		watcher.Wait()
		return nil
	})
	var ops []load.Op
	for _, p := range participants {
		for n := range load.Accounts {
			ops = append(ops, load.Op{Participant: p, Do: "put", Key: load.Account(n), Value: load.Opening})
		}
	}
	if _, a := c.own.Transact(ready, load.Stock, ops); a.Outcome != load.Commit {
		return c, fmt.Errorf("filling the accounts: %s %s", a.Outcome, a.Why)
	}
	return c, nil
}

// onClose adds what close does; the last is done first.
func (c *cluster) onClose(f func() error) { c.closers = append(c.closers, f) }

// close ends everything.
func (c *cluster) close() (err error) {
	for _, f := range slices.Backward(c.closers) {
		err = errors.Join(err, f())
	}
	return err
}

func (c *cluster) nodeNames() (names []string) {
	for i := range nodes {
		names = append(names, fmt.Sprintf("n%d", i+1))
	}
	return names
}

// children are the nodes and the participants.
func (c *cluster) children() []string { return append(c.nodeNames(), participants...) }

func (c *cluster) process(child string) *local.Process {
	for _, n := range c.Nodes {
		if n.ID == child {
			return n.Process
		}
	}
	return c.Participants[child].Process
}

// startClients starts the load.
func (c *cluster) startClients() error {
	c.clients = make([]clientProcess, clients)
	var errs []error
	for i := range c.clients {
		errs = append(errs, c.startClient(i))
	}
	return errors.Join(errs...)
}

func (c *cluster) killClients() (err error) {
	for _, cl := range c.clients {
		if cl.process.Running() {
			err = errors.Join(err, cl.process.Kill())
		}
	}
	return err
}

// startClient starts a client with a new name and a new journal.
func (c *cluster) startClient(i int) error {
	c.made++
	name := fmt.Sprintf("c%d", c.made)
	self, err := os.Executable()
	if err != nil {
		return err
	}
	journal := filepath.Join(c.dir, name+".journal")
	env, err := load.Environment(load.Config{
		Name: name, Nodes: c.Addresses(), Participants: participants, Journal: journal, Workers: workersEach, Budget: budget,
		Seed: c.Seed + uint64(c.made), Number: int64(c.made), Start: c.start,
	})
	if err != nil {
		return err
	}
	c.clients[i] = clientProcess{local.NewProcess(name, self, c.dir, nil, []string{env}), journal}
	return c.clients[i].process.Start()
}

// replay reads the journals of all clients.
func (c *cluster) replay() (*load.Record, error) {
	paths, err := filepath.Glob(filepath.Join(c.dir, "*.journal"))
	if err != nil {
		return nil, err
	}
	return load.Replay(paths...)
}

// commits counts the commits in the journals. read has how far each was read before.
func (c *cluster) commits(read map[string]int64) (n int, err error) {
	paths, err := filepath.Glob(filepath.Join(c.dir, "*.journal"))
	for _, path := range paths {
		f, openErr := os.Open(path)
		if openErr != nil {
			return n, openErr
		}
		text, readErr := io.ReadAll(io.NewSectionReader(f, read[path], 1<<40))
		_ = f.Close() // it was only read
		err = errors.Join(err, readErr)
		text = text[:bytes.LastIndexByte(text, '\n')+1]
		read[path] += int64(len(text))
		n += bytes.Count(text, []byte(`"outcome":"COMMIT"`))
	}
	return n, err
}

// lateEnd is how long a process that survived a fault may still end because of it.
const lateEnd = 2 * time.Second

// mayEnd allows that a process ends, until it is started again.
func (c *cluster) mayEnd(child string) { c.allow(child, 24*time.Hour) }

func (c *cluster) allow(child string, d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.allowed[child] = time.Now().Add(d)
}

// startAgain starts processes that have ended. From now on they must not end.
func (c *cluster) startAgain(targets []string) error {
	var errs []error
	for _, target := range targets {
		if c.process(target).Running() {
			c.allow(target, lateEnd)
			continue
		}
		errs = append(errs, c.process(target).Start())
		c.allow(target, 0)
	}
	return errors.Join(errs...)
}

// watch notices processes that end without a fault, and starts them again.
func (c *cluster) watch(ctx context.Context) {
	for sleep(ctx, 50*time.Millisecond) == nil {
		for _, child := range c.children() {
			p := c.process(child)
			if p.Running() {
				continue
			}
			c.mu.Lock()
			left := time.Until(c.allowed[child])
			c.mu.Unlock()
			if left > lateEnd || p.Running() { // a fault's end may just have started it
				continue
			}
			if left <= 0 {
				log := c.logOf(child)
				c.problem("%s ended by itself (%v): %s", child, p.Wait(), log[max(0, len(log)-1500):])
			}
			if err := p.Start(); err != nil {
				c.problem("%s cannot be started again: %v", child, err)
				c.mayEnd(child)
			}
		}
	}
}

func (c *cluster) problem(format string, args ...any) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.problems = append(c.problems, fmt.Sprintf(format, args...))
}

// logOf is what a process has written so far.
func (c *cluster) logOf(child string) string {
	text, err := os.ReadFile(c.process(child).Log)
	if err != nil {
		return err.Error()
	}
	return string(text)
}

func (c *cluster) metricsAddress(child string) string { return c.network.Host(child) + ":7201" }

// metric adds up a metric of a process over the label sets that contain labels.
func (c *cluster) metric(ctx context.Context, child, name, labels string) (sum float64, err error) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+c.metricsAddress(child)+"/metrics", nil)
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

// sleep waits for d, or returns why ctx ended.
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

// poll calls ok until it returns nil. After a while it returns the last error.
func poll(ctx context.Context, within time.Duration, ok func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	for {
		err := ok(ctx)
		if err == nil || sleep(ctx, pollInterval) != nil {
			return err
		}
	}
}
