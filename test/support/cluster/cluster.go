// Package cluster runs clusters of real processes on loopback for tests. It is not public: its API may change in any
// release. The program is built once per test binary. A test fails if a process does not exit cleanly, and a failed
// test prints the logs of all processes.
//
//	func TestMain(m *testing.M) { os.Exit(cluster.Main(m, cluster.Build())) }
//
//	func TestX(t *testing.T) {
//		c := cluster.Start(t, localcluster.Config{Participants: []string{"seats"}})
//		c.Kill(c.MustLead().Process)
//		eventually.True(t, "…", func() bool { … })
//	}
package cluster

import (
	"cmp"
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

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
	"github.com/concordat-tx/concordat/test/support/skip"
)

const (
	// Patience is a timeout for waiting on other processes that is long enough for a busy machine.
	Patience = 60 * time.Second
	// stopTimeout is how long a process has to exit after SIGTERM.
	stopTimeout = 15 * time.Second
	// logTailBytes is how much of each log a failed test prints.
	logTailBytes = 8000
)

// programs is the directory that Main builds into.
var programs string

// Program returns the path of a program that Main has built.
func Program(name string) string { return filepath.Join(programs, name) }

// Main builds programs into a temporary directory, runs the tests and returns their exit status. build may
// return a *skip.Missing.
func Main(m *testing.M, build func(dir string) error) (status int) {
	defer certs.Setup()()
	dir, err := os.MkdirTemp("", "concordat-test-")
	if err == nil {
		defer os.RemoveAll(dir)
		programs = dir
		err = build(dir)
	}
	flag.Parse()
	ramdisk.Use()
	if parallel := flag.Lookup("test.parallel"); err == nil {
		_ = parallel.Value.Set(strconv.Itoa(max(runtime.GOMAXPROCS(0), 4))) // the tests mostly wait
		status = m.Run()
	}
	if shared.Cluster != nil {
		err = errors.Join(shared.Close(), os.RemoveAll(shared.Dir))
	}
	if err != nil {
		return skip.Status(err)
	}
	return status
}

// Build returns a function for Main that builds concordat, and the programs of the modules in the given directories.
func Build(modules ...string) func(dir string) error {
	return func(dir string) error {
		// Unlike 'go build', 'go run' keeps the linked program in the build cache, so the test packages share one link.
		// With -exec, it passes the program's path to cp instead of running the program.
		err := runGo("run", "-buildvcs=true", "-exec", "cp", "github.com/concordat-tx/concordat/cmd/concordat", filepath.Join(dir, "concordat"))
		for _, module := range modules {
			err = errors.Join(err, runGo("build", "-C", module, "-ldflags=-w", "-o", dir+"/", "./..."))
		}
		return err
	}
}

func runGo(args ...string) error {
	if out, err := exec.Command("go", args...).CombinedOutput(); err != nil {
		return fmt.Errorf("build: %w\n%s", err, out)
	}
	return nil
}

// Cluster is a running cluster with a client.
type Cluster struct {
	*localcluster.Cluster
	T      testing.TB // the test that the methods fail
	Dir    string     // holds all data and logs
	Client *client.Client
}

// Start runs a cluster until the test ends. cfg.Nodes defaults to 3.
func Start(t testing.TB, cfg localcluster.Config) *Cluster {
	t.Helper()
	c := Plan(t, cfg)
	c.StartAll()
	return c
}

// StartAll starts the processes of a planned cluster and waits until they are ready.
func (c *Cluster) StartAll() {
	c.T.Helper()
	for _, p := range c.Processes() {
		c.Restart(p)
	}
	must(c.T, c.Ready(Within(c.T, Patience)))
	c.CatchUp() // a majority is ready even if one node has not started yet
}

// Plan is Start without starting the processes.
func Plan(t testing.TB, cfg localcluster.Config) *Cluster {
	t.Helper()
	cfg.Binary = cmp.Or(cfg.Binary, Program("concordat"))
	cfg.Dir = cmp.Or(cfg.Dir, t.TempDir())
	cfg.Nodes = cmp.Or(cfg.Nodes, 3)
	certs.CopyCA(localcluster.CredentialsIn(cfg.Dir))
	plan, err := localcluster.Plan(cfg)
	must(t, err)
	cl, err := plan.Client()
	must(t, err)
	c := &Cluster{Cluster: plan, T: t, Dir: cfg.Dir, Client: cl}
	t.Cleanup(func() {
		_ = cl.Close()
		if err := c.Close(); err != nil {
			t.Errorf("stop the cluster: %v", err)
		}
		c.showLogs()
	})
	return c
}

var shared Cluster

// Shared returns the package's shared cluster. The first call starts it and Main stops it. Tests that use it
// must run sequentially and leave it as they found it.
func Shared(t testing.TB, cfg localcluster.Config) *Cluster {
	t.Helper()
	if shared.Cluster == nil {
		dir, err := os.MkdirTemp("", "concordat-shared-")
		must(t, err)
		cfg.Binary = Program("concordat")
		cfg.Dir = dir
		cfg.Nodes = 3
		certs.CopyCA(localcluster.CredentialsIn(dir))
		c, err := localcluster.Start(Within(t, Patience), cfg)
		must(t, err)
		shared.Cluster = c
		shared.Dir = dir
		shared.Client, err = c.Client()
		must(t, err)
		_, err = c.StateHashes(Within(t, Patience)) // waits for all nodes, as Start does
		must(t, err)
	}
	return shared.For(t)
}

// For returns a copy of c that reports failures and logs to t, usually a subtest.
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

func showLog(t testing.TB, p *localcluster.Process) {
	t.Logf("---- %s %q ----\n%s", p.Name, p.Args(), p.Tail(logTailBytes))
}

// Kill sends SIGKILL to p and waits for it to exit.
func (c *Cluster) Kill(p *localcluster.Process) {
	c.T.Helper()
	must(c.T, p.Kill())
}

// Restart starts p, which must not be running, with additional environment variables.
func (c *Cluster) Restart(p *localcluster.Process, env ...string) {
	c.T.Helper()
	must(c.T, p.StartWith(env...))
}

// MustLead waits for a leader and returns it.
func (c *Cluster) MustLead() *localcluster.Node {
	c.T.Helper()
	leader, err := c.AwaitLeader(Within(c.T, Patience))
	must(c.T, err)
	return leader
}

// CatchUp waits until all running nodes have applied the same index.
func (c *Cluster) CatchUp() {
	c.T.Helper()
	_, err := c.StateHashes(Within(c.T, Patience))
	must(c.T, err)
}

// Follower returns a node other than the leader.
func (c *Cluster) Follower() *localcluster.Node {
	c.T.Helper()
	leader := c.MustLead()
	return c.Nodes[slices.IndexFunc(c.Nodes, func(n *localcluster.Node) bool { return n != leader })]
}

// Reachable waits until the leader can reach exactly the given number of participants.
func (c *Cluster) Reachable(participants int) {
	c.T.Helper()
	eventually.True(c.T, fmt.Sprintf("%d participants are reachable", participants), func() bool {
		list, err := c.Client.ListParticipants(Within(c.T, 5*time.Second))
		list = slices.DeleteFunc(list, func(p *pb.ParticipantInfo) bool { return !p.GetReachable() })
		return err == nil && len(list) == participants
	})
}

// Scan returns the JSON values of all keys with the prefix at a KV participant.
func (c *Cluster) Scan(participant, prefix string) map[string]string {
	c.T.Helper()
	found := map[string]string{}
	after := ""
	for {
		r, err := c.Client.ScanKV(Within(c.T, Patience), participant, &pb.ScanRequest{Prefix: prefix, After: after})
		must(c.T, err)
		for _, kv := range r.GetItems() {
			after = kv.GetKey()
			found[after] = string(kv.GetValueJson())
		}
		if !r.GetMore() {
			return found
		}
	}
}

// Settled waits until no KV participant holds a lock, then checks that all nodes have the same state.
func (c *Cluster) Settled(limit time.Duration) {
	c.T.Helper()
	for name := range c.Participants {
		eventually.Within(c.T, limit, "no lock is left at "+name, func() bool {
			r, err := c.Client.ScanKV(Within(c.T, 5*time.Second), name, &pb.ScanRequest{Limit: 1})
			return err == nil && r.GetLocks() == 0
		})
	}
	c.WantOneState()
}

// WantOneState checks that all nodes of an idle cluster have the same state.
func (c *Cluster) WantOneState() {
	c.T.Helper()
	hashes, err := c.StateHashes(Within(c.T, Patience))
	must(c.T, err)
	seen := map[string]string{}
	for id, h := range hashes {
		seen[h.GetHash()] = fmt.Sprintf("%s at index %d", id, h.GetIndex())
	}
	if len(hashes) != len(c.Nodes) || len(seen) != 1 {
		c.T.Errorf("the states of %d nodes differ: %v", len(hashes), seen)
	}
}

// Run runs a program until the test ends. The test fails if the program exits earlier.
func Run(t testing.TB, name, program string, args []string, env ...string) *localcluster.Process {
	t.Helper()
	p := localcluster.NewProcess(name, program, t.TempDir(), args, env)
	must(t, p.Start())
	t.Cleanup(func() {
		if !p.Running() {
			t.Errorf("%s exited before the end of the test", name)
		}
		if err := p.Stop(stopTimeout); err != nil {
			t.Errorf("stop %s: %v", name, err)
		}
		if t.Failed() {
			showLog(t, p)
		}
	})
	return p
}

// Network returns the prefix "127.x.y." of a random loopback subnet, in which a test can use fixed ports. It
// skips the test if the system has only one loopback address.
func Network(t testing.TB) string {
	t.Helper()
	network := fmt.Sprintf("127.%d.%d.", 1+rand.IntN(254), rand.IntN(256))
	l, err := net.Listen("tcp", network+"1:0")
	if err != nil {
		skip.IfMissing(t, skip.NeedsLinux("more loopback addresses than 127.0.0.1"))
	}
	_ = l.Close()
	return network
}

// Branch returns a branch for a KV participant. ops is a comma-separated list of JSON operations.
func Branch(participant, ops string) *pb.Branch {
	return &pb.Branch{Participant: participant, Payload: []byte(`{"ops":[` + ops + `]}`)}
}

// Within returns a context that is canceled after d or at the end of the test.
func Within(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
