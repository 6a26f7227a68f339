// Package cluster runs clusters of real processes for tests, on loopback. The
// program is built once for each test binary. A process that does not end in order
// fails its test, and a test that fails shows the logs of the processes.
//
//	func TestMain(m *testing.M) { os.Exit(cluster.Main(m, cluster.Build())) }
//
//	func TestX(t *testing.T) {
//		c := cluster.Start(t, local.Config{Participants: []string{"seats"}})
//		c.Kill(c.MustLead().Process)
//		cluster.Eventually(t, time.Minute, "…", func() bool { … })
//	}
package cluster

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/ramdisk"
)

const (
	// Patience is ample for what other processes bring about on a busy machine.
	Patience = 60 * time.Second
	// stopTime is how long a process may take to end when it is asked to.
	stopTime = 15 * time.Second
	// shownLog is how much of each log a failure shows.
	shownLog = 8000
)

// programs is the folder that Main builds into.
var programs string

// Program is the path of a program that Main has built.
func Program(name string) string { return filepath.Join(programs, name) }

// Main builds programs into a folder, runs the tests and returns their exit status.
func Main(m *testing.M, build func(dir string) error) (status int) {
	dir, err := os.MkdirTemp("", "concordat-test-")
	if err == nil {
		defer os.RemoveAll(dir)
		programs = dir
		err = build(dir)
	}
	flag.Parse()
	ramdisk.Use()
	if parallel := flag.Lookup("test.parallel"); err == nil {
		_ = parallel.Value.Set(strconv.Itoa(max(runtime.GOMAXPROCS(0), 4))) // they wait more than they compute
		status = m.Run()
	}
	if shared.Cluster != nil {
		err = errors.Join(shared.Close(), os.RemoveAll(shared.Dir))
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	return status
}

// Build builds concordat and the programs of more packages.
func Build(packages ...string) func(dir string) error {
	return func(dir string) error {
		args := append([]string{"build", "-ldflags=-w", "-o", dir + "/", "github.com/concordat-tx/concordat"}, packages...)
		if out, err := exec.Command("go", args...).CombinedOutput(); err != nil {
			return fmt.Errorf("build: %w\n%s", err, out)
		}
		return nil
	}
}

// Cluster is a running cluster with a client.
type Cluster struct {
	*local.Cluster
	T      testing.TB // what fails if the cluster does
	Dir    string     // of all data and logs
	Client *client.Client
}

// Start runs a cluster until the test ends: three nodes, if cfg does not say otherwise.
func Start(t testing.TB, cfg local.Config) *Cluster {
	t.Helper()
	c := Plan(t, cfg)
	for _, p := range c.Processes() {
		c.Restart(p)
	}
	if err := c.Ready(Within(t, Patience)); err != nil {
		t.Fatal(err)
	}
	return c
}

// Plan is Start without starting the processes.
func Plan(t testing.TB, cfg local.Config) *Cluster {
	t.Helper()
	cfg.Binary, cfg.Dir = Program("concordat"), t.TempDir()
	if cfg.Nodes == 0 {
		cfg.Nodes = 3
	}
	plan, err := local.Plan(cfg)
	if err != nil {
		t.Fatal(err)
	}
	cl, err := plan.Client()
	if err != nil {
		t.Fatal(err)
	}
	c := &Cluster{Cluster: plan, T: t, Dir: cfg.Dir, Client: cl}
	t.Cleanup(func() {
		_ = cl.Close()
		if err := c.Close(); err != nil {
			t.Errorf("end of the processes: %v", err)
		}
		c.showLogs()
	})
	return c
}

// shared is the cluster of all tests of a package.
var shared Cluster

// Shared is one cluster for all tests of a package that run one after the other and
// leave it as it was. The first one starts it, Main ends it.
func Shared(t testing.TB, cfg local.Config) *Cluster {
	t.Helper()
	if shared.Cluster == nil {
		dir, err := os.MkdirTemp("", "concordat-shared-")
		if err != nil {
			t.Fatal(err)
		}
		cfg.Binary, cfg.Dir, cfg.Nodes = Program("concordat"), dir, 3
		c, err := local.Start(Within(t, Patience), cfg)
		if err != nil {
			t.Fatal(err)
		}
		shared.Cluster, shared.Dir = c, dir
		if shared.Client, err = c.Client(); err != nil {
			t.Fatal(err)
		}
	}
	return shared.For(t)
}

// For is the cluster for a part of the test, which shows the logs if it fails.
func (c *Cluster) For(t testing.TB) *Cluster {
	part := *c
	part.T = t
	t.Cleanup(part.showLogs)
	return &part
}

func (c *Cluster) showLogs() {
	if c.T.Failed() {
		for _, p := range c.Processes() {
			showLog(c.T, p)
		}
	}
}

func showLog(t testing.TB, p *local.Process) {
	text, err := os.ReadFile(p.Log)
	t.Logf("---- %s %q ----\n%s%v", p.Name, p.Args(), text[max(0, len(text)-shownLog):], err)
}

// Processes are the nodes, then the participants.
func (c *Cluster) Processes() (list []*local.Process) {
	for _, n := range c.Nodes {
		list = append(list, n.Process)
	}
	for _, p := range c.Participants {
		list = append(list, p.Process)
	}
	return list
}

// Kill is kill -9.
func (c *Cluster) Kill(p *local.Process) {
	c.T.Helper()
	if err := p.Kill(); err != nil {
		c.T.Fatal(err)
	}
}

// Restart starts a process that does not run, with more in its environment.
func (c *Cluster) Restart(p *local.Process, env ...string) {
	c.T.Helper()
	if err := p.StartWith(env...); err != nil {
		c.T.Fatal(err)
	}
}

// MustLead waits for a leader.
func (c *Cluster) MustLead() *local.Node {
	c.T.Helper()
	leader, err := c.AwaitLeader(Within(c.T, Patience))
	if err != nil {
		c.T.Fatal(err)
	}
	return leader
}

// Follower is a node that does not lead.
func (c *Cluster) Follower() *local.Node {
	c.T.Helper()
	leader := c.MustLead()
	return c.Nodes[slices.IndexFunc(c.Nodes, func(n *local.Node) bool { return n != leader })]
}

// Reachable waits until the leader reaches so many participants.
func (c *Cluster) Reachable(participants int) {
	c.T.Helper()
	Eventually(c.T, Patience, fmt.Sprintf("%d participants are reachable", participants), func() bool {
		list, err := c.Client.ListParticipants(Within(c.T, 5*time.Second))
		list = slices.DeleteFunc(list, func(p *pb.ParticipantInfo) bool { return !p.GetReachable() })
		return err == nil && len(list) == participants
	})
}

// Scan reads the keys of a KV participant that begin with a prefix.
func (c *Cluster) Scan(participant, prefix string) map[string]string {
	c.T.Helper()
	found, after := map[string]string{}, ""
	for {
		r, err := c.Client.ScanKV(Within(c.T, Patience), participant, &pb.ScanRequest{Prefix: prefix, After: after})
		if err != nil {
			c.T.Fatal(err)
		}
		for _, kv := range r.GetItems() {
			after = kv.GetKey()
			found[after] = string(kv.GetValueJson())
		}
		if !r.GetMore() {
			return found
		}
	}
}

// Settled waits until no KV participant holds a lock, and compares the nodes' states.
func (c *Cluster) Settled(limit time.Duration) {
	c.T.Helper()
	for name := range c.Participants {
		Eventually(c.T, limit, "no lock is left at "+name, func() bool {
			r, err := c.Client.ScanKV(Within(c.T, 5*time.Second), name, &pb.ScanRequest{Limit: 1})
			return err == nil && r.GetLocks() == 0
		})
	}
	hashes, err := c.StateHashes(Within(c.T, Patience))
	if err != nil {
		c.T.Fatal(err)
	}
	seen := map[string]string{}
	for id, h := range hashes {
		seen[h.GetHash()] = fmt.Sprintf("%s at index %d", id, h.GetIndex())
	}
	if len(hashes) != len(c.Nodes) || len(seen) != 1 {
		c.T.Errorf("the states of %d nodes differ: %v", len(hashes), seen)
	}
}

// Run runs a program until the test ends. It must not end by itself before.
func Run(t testing.TB, name, program string, args []string, env ...string) *local.Process {
	t.Helper()
	p := local.NewProcess(name, program, t.TempDir(), args, env)
	if err := p.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if !p.Running() {
			t.Errorf("%s does not run any more", name)
		}
		if err := p.Stop(stopTime); err != nil {
			t.Errorf("end of %s: %v", name, err)
		}
		if t.Failed() {
			showLog(t, p)
		}
	})
	return p
}

// Network is 254 addresses of the loopback network that no other test uses, without
// the last byte. Where the system has one address only the test is skipped.
func Network(t testing.TB) string {
	t.Helper()
	network := fmt.Sprintf("127.%d.%d.", 1+rand.IntN(254), rand.IntN(256))
	l, err := net.Listen("tcp", network+"1:0")
	if err != nil {
		t.Skipf("this system has one loopback address: %v", err)
	}
	_ = l.Close()
	return network
}

// Branch is a branch at a KV participant; ops are its operations as JSON.
func Branch(participant, ops string) *pb.Branch {
	return &pb.Branch{Participant: participant, Payload: []byte(`{"ops":[` + ops + `]}`)}
}

// Within is a context that ends after d, or with the test.
func Within(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}

// Eventually waits for a condition that other processes bring about.
func Eventually(t testing.TB, limit time.Duration, what string, ok func() bool) {
	t.Helper()
	for deadline := time.Now().Add(limit); !ok(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("not within %s: %s", limit, what)
		}
	}
}
