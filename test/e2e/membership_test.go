package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// changing is a cluster whose members change. Its client and its participants are given only the first addresses.
type changing struct {
	*audited
	network string
}

func startChanging(t *testing.T) *changing {
	t.Parallel()
	return &changing{network: cluster.Network(t), audited: startAudited(t, localcluster.Config{
		ServerArgs: []string{"--snapshot-threshold", "64", "--snapshot-interval", "1s", "--trailing-logs", "32"},
	})}
}

// run starts a node with a shell command.
func (c *changing) run(n *localcluster.Node, line string) {
	n.Process = localcluster.NewProcess(n.ID, "sh", c.Dir, []string{"-c", "exec " + line}, []string{"PATH=" + cluster.Program("")})
	c.Restart(n.Process)
}

// place gives a node new addresses and returns its flags.
func (c *changing) place(n *localcluster.Node) string {
	host := c.network + n.ID[1:]
	n.RPC = host + ":7001"
	n.Front = host + ":7001"
	n.Raft = host + ":7101"
	n.HTTP = host + ":7201"
	return fmt.Sprintf(" --id %s --data-dir %s --listen %s --raft-listen %s --http-listen %s", n.ID, filepath.Join(c.Dir, n.ID), n.RPC, n.Raft, n.HTTP)
}

// replace starts a new node in the place of a member.
func (c *changing) replace(old, id string) {
	n := &localcluster.Node{ID: id}
	c.run(n, "concordat cluster replace "+old+" "+c.Nodes[len(c.Nodes)-1].RPC+c.place(n))
	c.Nodes = append(c.Nodes, n)
}

// join starts a new node whose --peers list itself and one member.
func (c *changing) join(id string) {
	n := &localcluster.Node{ID: id}
	member := c.Nodes[0]
	flags := c.place(n)
	c.run(n, fmt.Sprintf("concordat server%s --peers %s=%s,%s=%s", flags, n.ID, n.Raft, member.ID, member.Raft))
	c.Nodes = append(c.Nodes, n)
}

// awaitExit waits until a removed node has exited with status 0.
func (c *changing) awaitExit(n *localcluster.Node) {
	c.t.Helper()
	eventually.True(c.t, n.ID+" exits", func() bool { return !n.Running() })
	must(c.t, n.Wait())
	lines := strings.Split(strings.TrimSpace(n.Tail(1<<20)), "\n")
	expectAll(c.t, lines[len(lines)-1], "removed from the cluster")
	c.Nodes = slices.DeleteFunc(c.Nodes, func(other *localcluster.Node) bool { return other == n })
}

// awaitMembers waits until every node lists exactly c.Nodes, as voters and with their current addresses.
func (c *changing) awaitMembers() {
	c.t.Helper()
	for _, n := range c.Nodes {
		eventually.True(c.t, n.ID+" knows the members", func() bool {
			must(c.t, n.Crashed())
			observer, err := client.New([]string{n.RPC}) // c.Client must find the members by itself
			must(c.t, err)
			defer observer.Close()
			st, _ := observer.Status(c.t.Context(), "")
			leader := slices.IndexFunc(c.Nodes, func(n *localcluster.Node) bool { return n.ID == st.GetLeader() })
			if leader < 0 {
				return false
			}
			st, _ = observer.Status(c.t.Context(), c.Nodes[leader].RPC)
			return slices.EqualFunc(st.GetNodes(), c.Nodes, func(m *pb.NodeInfo, n *localcluster.Node) bool {
				return m.GetId() == n.ID && m.GetVoter() && m.GetRaftAddress() == n.Raft && m.GetRpcAddress() == n.RPC
			})
		})
	}
}

// followAdvice expects a start to fail with the given words, and runs the command that replaces the node's.
func (c *changing) followAdvice(n *localcluster.Node, args []string, words ...string) {
	c.t.Helper()
	status, _, stderr := command(c.t, "concordat", args...)
	expectAll(c.t, stderr, words...)
	_, line, _ := strings.Cut(stderr, ":\n  concordat cluster replace ")
	if line, _, _ = strings.Cut(line, "\n"); status != 1 || line == "" {
		c.t.Fatalf("exit status %d:\n%s", status, stderr)
	}
	c.run(n, "concordat cluster replace "+strings.Replace(line, "ADDRESS", c.Nodes[0].RPC, 1))
}

func TestReplaceGrowAndShrinkUnderLoad(t *testing.T) {
	c := startChanging(t)
	idle := newClient(t, c.Addresses())
	load := startLoad(t, 8, func(int) { c.submit(c.Client) })
	for _, n := range c.Nodes { // then the first new node needs a snapshot, from any leader
		eventually.True(t, n.ID+" has truncated its log", func() bool { return strings.Contains(n.Tail(1<<20), "compacting logs") })
	}
	for i, old := range slices.Clone(c.Nodes) {
		c.replace(old.ID, fmt.Sprint("n", 4+i))
		c.awaitExit(old)
	}
	if !slices.ContainsFunc(c.Nodes, func(n *localcluster.Node) bool { return strings.Contains(n.Tail(1<<20), "Installed remote snapshot") }) {
		t.Error("no node has joined from a snapshot")
	}
	c.join("n7")
	c.join("n8")
	c.awaitMembers()
	leaving := []*localcluster.Node{c.MustLead()}
	leaving = append(leaving, c.Nodes[(slices.Index(c.Nodes, leaving[0])+1)%5])
	for _, n := range leaving {
		outputOf(t, "cluster", "remove", n.ID, "--nodes", n.RPC)
	}
	for _, n := range leaving {
		c.awaitExit(n)
	}
	c.awaitMembers()
	load.stop()
	c.submit(idle)
	c.audit()
	// A participant calls the cluster when it stops.
	must(t, c.Participants["seats"].Stop(cluster.Patience))
	if log, _ := os.ReadFile(c.Participants["seats"].Log); strings.Contains(string(log), "the cluster did not answer") {
		t.Error("the participant has not followed the members")
	}
	t.Logf("%d transactions", c.submitted.Load())
}

// The errors for an older copy, a wiped directory and a damaged one end in a command that works.
func TestLostDataEndsInACommand(t *testing.T) {
	c := startChanging(t)
	n2, n3 := c.Nodes[1], c.Nodes[2]
	server2 := n2.Args()
	server3 := n3.Args()
	data, older := filepath.Join(c.Dir, "n3"), filepath.Join(c.Dir, "older")
	c.submit(c.Client)
	c.Kill(n3.Process)
	must(t, os.CopyFS(older, os.DirFS(data)))
	c.Restart(n3.Process)
	c.audit()
	for _, loss := range []struct {
		node   *localcluster.Node
		server []string
		words  string
		remove string
	}{
		{n3, server3, "older copy", "n3"},
		{n2, server2, "wiped or replaced", "n2"},
		{n3, server3, "already a member", "n3"},
		{n2, server2, "is damaged", "n2/node.json"},
	} {
		c.Kill(loss.node.Process)
		must(t, os.RemoveAll(filepath.Join(c.Dir, loss.remove)))
		_ = os.Rename(older, data) // the first time
		c.followAdvice(loss.node, loss.server, loss.words)
		c.awaitMembers()
		c.submit(c.Client)
	}
	c.audit()
}

func TestForcedRemoval(t *testing.T) {
	c := startChanging(t)
	c.awaitMembers()
	c.audit()
	n2, n3 := c.Nodes[1], c.Nodes[2]
	c.Kill(n3.Process)
	remove := []string{"cluster", "remove", "n2", "--nodes", c.Nodes[0].RPC}
	expectFailure(t, 1, remove, "start or remove n3 first", "--force --reason")
	_, err := c.Client.RemoveMember(t.Context(), &pb.RemoveMemberRequest{Node: "n2", Force: true})
	expectAll(t, fmt.Sprint(err), "an explanation, because force is set")
	expectAll(t, outputOf(t, append(remove, "--force", "--reason", "n2 is compromised")...), "no quorum now")
	_ = n2.Kill() // if n2 has learned of its removal, it may have exited already
	c.Nodes = slices.Delete(c.Nodes, 1, 2)
	c.Restart(n3.Process)
	c.awaitMembers()
	c.submit(c.Client)
}

func TestAllAddressesChange(t *testing.T) {
	c := startChanging(t)
	c.submit(c.Client)
	for _, n := range c.Nodes {
		c.Kill(n.Process)
	}
	for _, n := range c.Nodes {
		c.run(n, fmt.Sprintf("concordat server --peers n1=%[1]s1:7101,n2=%[1]s2:7101,n3=%[1]s3:7101", c.network)+c.place(n))
	}
	c.awaitMembers()
	c.Client = newClient(t, c.Addresses())
	c.submit(c.Client)
	seats := c.Participants["seats"]
	c.Kill(seats.Process)
	c.Restart(seats.Process) // with the old --nodes
	eventually.True(t, "seats serves again", func() bool {
		_, err := c.Client.ScanKV(t.Context(), "seats", &pb.ScanRequest{})
		return err == nil
	})
	c.submit(c.Client)
	c.audit()
}

// A replacement changes nothing if its flags are wrong, is reported while it is stuck, and survives a restart.
func TestInterruptedReplace(t *testing.T) {
	t.Parallel()
	c := &changing{network: cluster.Network(t), audited: startAudited(t, localcluster.Config{ServerArgs: []string{"--alert-after", "1s"}})}
	n1 := c.Nodes[0]
	n3 := c.Nodes[2]
	n4 := &localcluster.Node{ID: "n4"}
	c.awaitMembers()
	c.Kill(n3.Process)
	replace := append([]string{"cluster", "replace", "n3", n1.RPC}, n3.Args()[1:]...)
	expectFailure(t, 2, append(replace, "--http-listen", "0.0.0.0:0"), "http-advertise")
	expectFailure(t, 1, append(replace, "--raft-listen", c.Nodes[1].RPC), "--raft-listen")
	c.Restart(n3.Process) // its data and its membership are intact
	c.awaitMembers()

	flags := c.place(n4)
	nodes := "--nodes=" + c.Nodes[1].RPC
	c.run(n4, "concordat cluster replace n1 "+n1.RPC+flags+" --peers n4="+c.network+"4:7102") // nothing listens there
	eventually.True(t, "an alert names the learner", func() bool {
		alerts, _ := c.Client.ListAlerts(t.Context())
		return strings.Contains(alerts.String(), "the learner n4")
	})
	_, findings, _ := command(t, "concordat", "doctor", nodes)
	expectAll(t, findings, "node/n4, learner")
	c.Kill(n4.Process)
	c.run(n4, "concordat server --peers n1="+n1.Raft+",n2="+c.Nodes[1].Raft+",n3="+n3.Raft+",n4="+n4.Raft+flags) // the leader learns the address from it
	c.Nodes = append(c.Nodes, n4)
	c.awaitExit(n1)
	c.awaitMembers()

	again := strings.Fields("cluster replace n1 " + n3.RPC + c.place(n1))
	expectFailure(t, 1, again, "concordat access reinstate node/n1")
	outputOf(t, "access", "reinstate", "node/n1", nodes)
	c.run(n1, "concordat "+strings.Join(again, " "))
	c.Nodes = slices.Insert(c.Nodes, 0, n1)
	c.awaitMembers()
}

// n1 is recovered although n2 and n3 still have their data and return as a majority.
func TestRecoveryFencesOffTheOldMembers(t *testing.T) {
	c := startChanging(t)
	n1, n2, n3 := c.Nodes[0], c.Nodes[1], c.Nodes[2]
	c.awaitMembers() // so that n1 knows the addresses of the others
	c.submit(c.Client)
	c.audit()
	for _, n := range c.Nodes {
		c.Kill(n.Process)
	}
	expectAll(t, outputOf(t, "cluster", "recover", "--data-dir", filepath.Join(c.Dir, "n1")), "What may be lost", "n1 is now the only member of generation 2")
	c.Restart(n1.Process)
	fresh := newClient(t, c.Addresses()) // only one of its three addresses answers
	c.submit(fresh)

	c.Kill(n1.Process)
	c.Restart(n2.Process)
	c.Restart(n3.Process)
	eventually.True(t, "the old members report that they are fenced off", func() bool {
		alerts, _ := fresh.ListAlerts(t.Context())
		return strings.Contains(alerts.String(), "follows generation 2, and these nodes are of generation 1")
	})
	c.Restart(n1.Process)
	c.Kill(n3.Process)
	eventually.True(t, "an old member says what to do", func() bool { return strings.Contains(n2.Tail(1<<20), "recovered without the other") })
	c.Kill(n2.Process)
	c.run(n2, "concordat cluster replace n2 "+n1.RPC+" "+strings.Join(n2.Args()[1:], " "))
	must(t, os.RemoveAll(filepath.Join(c.Dir, "n3")))
	c.Restart(n3.Process) // an empty node joins by itself
	c.awaitMembers()
	c.submit(c.Client)
	c.audit()
	if st, err := c.Client.Status(t.Context(), ""); st.GetGeneration() != 2 {
		t.Errorf("generation %d, %v", st.GetGeneration(), err)
	}
}
