package sim

import (
	"context"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// fault is one kind of fault that the nemesis can inject.
type fault struct {
	name string
	// nodesOnly is true if the fault does not affect participants or their links.
	nodesOnly bool
	// target returns the host to affect, or "" if there is currently none.
	target func(n *nemesis) string
	// inject applies the fault, waits until it ends and reports whether it had an observable effect.
	inject func(n *nemesis, host string) bool
}

// nemesis injects faults, one at a time.
type nemesis struct {
	*simulation
	load   *load
	random *rand.Rand
	done   counts // faults that had an effect while a transaction was open
	tried  int
}

var faults = []fault{
	{"leader killed", true, leader, killed},
	{"leader loses power", true, leader, losesPower},
	{"follower killed", true, follower, killed},
	{"follower loses power", true, follower, losesPower},
	{"leader stopped gracefully", true, leader, stopped},
	{"leadership transferred", true, follower, transferred},
	{"leader cut off", true, leader, isolated(true, true)},
	{"leader cannot receive", true, leader, isolated(true, false)},
	{"leader cannot send", true, leader, isolated(false, true)},
	{"follower cut off", true, follower, isolated(true, true)},
	{"leader paused", true, leader, paused},
	{"leader accepts no connections", true, leader, impaired(acceptNothing)},
	{"leader's main loop blocks", true, leader, impaired(blockLog)},
	{"leader's syncs take 400 ms", true, leader, impaired(delaySyncs)},
	{"leader's disk hangs", true, leader, impaired(hangDisk)},
	{"follower paused", true, follower, paused},
	{"node's disk slow", true, anyNode, slowDisk},
	{"node's disk fails", true, anyNode, failingDisk(syscall.EIO)},
	{"node's disk full", true, anyNode, failingDisk(syscall.ENOSPC)},
	{"node's wall clock jumps", true, anyNode, clockJumps},
	{"all nodes lose power", true, anyNode, blackout},
	{"node gets an older copy of its data", true, anyNode, olderCopy},
	{"node cloned", true, anyNode, cloned},
	{"membership: node replaced", true, anyNode, replaced},
	{"membership: node leaves and joins again", true, anyNode, rejoins},
	{"membership: five nodes, then three", true, anyNode, grows},
	{"membership: addresses change", true, anyNode, moves},
	{"slow network", true, anyNode, slowNetwork},
	{"connections reset", true, anyNode, resets},
	{"participant killed", false, anyParticipant, killed},
	{"participant loses power", false, anyParticipant, losesPower},
	{"participant cut off from all", false, anyParticipant, isolated(true, true)},
	{"participant cannot receive", false, anyParticipant, isolated(true, false)},
	{"participant cannot send", false, anyParticipant, isolated(false, true)},
	{"participant cut off from the leader", false, anyParticipant, func(n *nemesis, host string) bool { return n.isolate(host, []string{n.leader()}, true, true) }},
	{"participant's network slow", false, anyParticipant, slowNetwork},
	{"participant paused", false, anyParticipant, paused},
	{"participant's disk slow", false, anyParticipant, slowDisk},
	{"participant's disk fails", false, anyParticipant, failingDisk(syscall.EIO)},
	{"traffic misrouted", false, anyParticipant, misrouted},
	{"participant removed and added", false, anyParticipant, removed},
	{"calls lost, delayed, duplicated", false, anyParticipant, loseMessages},
}

func (n *nemesis) pick(list []string) string { return list[n.random.IntN(len(list))] }

func leader(n *nemesis) string         { return n.leader() }
func anyNode(n *nemesis) string        { return n.pick(n.nodeHosts) }
func anyParticipant(n *nemesis) string { return n.pick(n.allParticipants()) }

func follower(n *nemesis) string {
	leader := n.leader()
	return n.pick(slices.DeleteFunc(slices.Clone(n.nodeHosts), func(host string) bool { return host == leader }))
}

// selectFaults returns the kinds that match.
func selectFaults(kinds []fault, match func(fault) bool) []fault {
	return slices.DeleteFunc(slices.Clone(kinds), func(f fault) bool { return !match(f) })
}

// randomSubset returns all kinds or a random half of them, because one kind of fault can mask the effect of
// another.
func randomSubset(kinds []fault, seed uint64) []fault {
	random := rand.New(rand.NewPCG(seed, 7))
	if random.IntN(2) == 0 {
		return kinds
	}
	var list []fault
	for _, i := range random.Perm(len(kinds))[:(len(kinds)+1)/2] {
		list = append(list, kinds[i])
	}
	return list
}

// duration returns the random duration of a fault.
func (n *nemesis) duration() time.Duration {
	limit := 2 * time.Second
	if n.random.IntN(4) == 0 {
		limit = 12 * time.Second
	}
	return 50*time.Millisecond + upTo(n.random, limit)
}

func (n *nemesis) wait() { time.Sleep(n.duration()) } // paces the faults, in virtual time

// run injects faults until ctx is done. No fault is active when it returns.
func (n *nemesis) run(ctx context.Context, kinds []fault) {
	for !n.failed() && sleep(ctx, upTo(n.random, n.profile.faultInterval)) == nil {
		f := kinds[n.random.IntN(len(kinds))]
		open, before := n.load.now()
		n.tried++
		host := f.target(n)
		n.trace("##", "%s (%s), with %d transactions open", f.name, host, open)
		seen := host != "" && f.inject(n, host)
		if _, after := n.load.now(); seen && open+after-before > 0 {
			n.done[f.name]++
		}
		n.restartExited()
		n.trace("##", "%s ended, seen=%v", f.name, seen)
	}
}

// restartExited restarts every process that crashed or asked to exit.
func (n *nemesis) restartExited() {
	for _, p := range n.processes {
		p.restartIfExited()
	}
}

func (p *process) restartIfExited() {
	if p.exitRequested.Load() {
		p.crash(true)
	}
	if !p.running() {
		p.sim.check(p.start())
	}
}

func killed(n *nemesis, host string) bool {
	n.processes[host].crash(true)
	n.wait()
	return true
}

func losesPower(n *nemesis, host string) bool {
	n.processes[host].crash(false)
	n.wait()
	return true
}

func stopped(n *nemesis, host string) bool {
	n.processes[host].stop()
	n.wait()
	return true
}

func blackout(n *nemesis, _ string) bool {
	for _, host := range n.nodeHosts {
		n.processes[host].crash(false)
	}
	n.wait()
	return true
}

func transferred(n *nemesis, to string) bool {
	_, err := n.client.TransferLeadership(n.within(5*time.Second), to)
	return err == nil
}

// isolated returns a fault that drops a host's inbound or outbound traffic with all nodes.
func isolated(inbound, outbound bool) func(n *nemesis, host string) bool {
	return func(n *nemesis, host string) bool { return n.isolate(host, n.nodeHosts, inbound, outbound) }
}

func (n *nemesis) isolate(host string, others []string, inbound, outbound bool) bool {
	before := n.net.Dropped()
	for _, other := range others {
		if inbound && other != host {
			n.net.Cut(other, host)
		}
		if outbound && other != host {
			n.net.Cut(host, other)
		}
	}
	n.wait()
	for _, other := range others {
		n.net.Heal(other, host)
	}
	return n.net.Dropped() > before
}

// paused blocks a process's network and disk. Its clocks and goroutines keep running.
func paused(n *nemesis, host string) bool {
	d := n.processes[host].disk.Load()
	until := time.Now().Add(n.duration())
	n.net.Freeze(host)
	d.withLock(func() { d.pausedUntil = until })
	time.Sleep(time.Until(until)) // paces the faults, in virtual time
	n.net.Thaw(host)
	return true
}

func slowDisk(n *nemesis, host string) (seen bool) {
	d := n.processes[host].disk.Load()
	by := []time.Duration{20 * time.Millisecond, 150 * time.Millisecond, time.Second}[n.random.IntN(3)]
	d.withLock(func() { d.slow = by })
	n.wait()
	d.withLock(func() { d.slow, seen = 0, d.slowed })
	return seen
}

// failingDisk returns a fault that fails the next write. The process must exit (P15).
func failingDisk(err error) func(n *nemesis, host string) bool {
	return func(n *nemesis, host string) (failed bool) {
		p := n.processes[host]
		d := p.disk.Load()
		d.withLock(func() { d.fail = err })
		ended := poll(5*time.Second, p.exitRequested.Load)
		d.withLock(func() { d.fail, failed = nil, d.failed })
		if !failed {
			return false
		}
		if !ended && !poll(time.Second, p.exitRequested.Load) { // the write may still be in flight
			n.fail("%s keeps running after a failed write: %v", host, err)
		}
		return killed(n, host)
	}
}

// clockJumps permanently skews a node's wall clock by up to a day.
func clockJumps(n *nemesis, host string) bool {
	p := n.processes[host]
	p.skew.Store(int64(upTo(n.random, 48*time.Hour) - 24*time.Hour))
	clockReads := p.clockReads.Load()
	n.wait()
	return p.clockReads.Load() > clockReads
}

// slowNetwork delays traffic between host and a random node in both directions.
func slowNetwork(n *nemesis, host string) bool {
	by := []time.Duration{5 * time.Millisecond, 60 * time.Millisecond, 400 * time.Millisecond}[n.random.IntN(3)]
	other := anyNode(n)
	n.net.SlowDown(host, other, by)
	n.wait()
	n.net.SlowDown(host, other, 0)
	return true
}

func resets(n *nemesis, host string) bool {
	return n.net.Reset(host)
}

func loseMessages(n *nemesis, _ string) bool {
	n.messages.set(0.05 + 0.25*n.random.Float64())
	n.wait()
	n.messages.set(n.profile.callFaultRate)
	return n.messages.seen.Load()
}

// misrouted routes one participant's traffic to another participant.
func misrouted(n *nemesis, host string) bool {
	other := anyParticipant(n)
	if host == other {
		return false
	}
	before := n.net.Misrouted()
	undo := n.net.Redirect(host, other)
	n.wait()
	undo()
	return n.net.Misrouted() > before
}

// removed drains a participant under load, and registers it again (P18).
func removed(n *nemesis, host string) bool {
	ctx := n.within(30 * time.Second)
	for {
		p, err := n.client.RemoveParticipant(ctx, &pb.RemoveParticipantRequest{Name: host})
		if err != nil {
			break
		}
		closed := time.Now()
		n.checkNoOpenBranch(host)
		if p.GetState() != "removed" && sleep(ctx, 100*time.Millisecond) == nil {
			continue
		}
		n.wait()
		n.load.checkNoneBegan(host, closed)
		break
	}
	for {
		err := n.register(host)
		if err == nil {
			return true
		}
		n.trace("##", "add %s again: %v", host, err)
		n.restartExited()
	}
}

// checkNoOpenBranch fails if host has been removed while it has an open branch.
func (n *nemesis) checkNoOpenBranch(host string) {
	n.viewLeader(func(m *fsm.Machine) {
		if p := m.Participant(host); p == nil || p.State != fsm.ParticipantRemoved {
			return
		}
		for _, t := range m.Unfinished() {
			if i := t.BranchOf(host); i >= 0 && (t.State == fsm.Preparing || t.Owes(i)) {
				n.fail("%s was removed while its branch of %s is open", host, t.ID)
			}
		}
	})
}

// copyData kills a node, copies its data directory and starts it again.
func (n *nemesis) copyData(host string) (dir, copied string) {
	p := n.processes[host]
	p.crash(true)
	dir = p.dir()
	copied = p.dir() + ".copy"
	n.check(os.CopyFS(copied, os.DirFS(dir)))
	n.check(p.start())
	return dir, copied
}

// startRecordedByPeers reports whether all other nodes have recorded the latest start of host.
func (n *nemesis) startRecordedByPeers(host string) bool {
	read := func(of, file string, into any) {
		text, err := os.ReadFile(filepath.Join(n.dir, of, file))
		n.check(errors.Join(err, json.Unmarshal(text, into)))
	}
	var self datadir.Identity
	read(host, "node.json", &self)
	for _, other := range n.nodeHosts {
		var known struct {
			Peers map[string]struct{ Start uint64 }
		}
		if read(other, "peers.json", &known); other != host && known.Peers[self.MemberID()].Start != self.Starts.Count {
			return false
		}
	}
	return true
}

// olderCopy starts a node on a copy of its data from before its latest start, checks that its peers reject it,
// and then restores the current data.
func olderCopy(n *nemesis, host string) bool {
	p := n.processes[host]
	dir, copied := n.copyData(host)
	n.wait()
	// A peer that missed the latest start would accept the copy and from then on reject the real data.
	if !poll(10*time.Second, func() bool { return n.startRecordedByPeers(host) }) {
		n.check(os.RemoveAll(copied))
		return false
	}
	p.crash(true)
	current := dir + ".current"
	n.check(os.Rename(dir, current))
	n.check(os.Rename(copied, dir))
	err := p.start()
	if err == nil && !poll(10*time.Second, p.exitRequested.Load) || err != nil && !strings.Contains(err.Error(), "older copy") {
		n.fail("%s started on an older copy of its data: got error %v, want a rejection", host, err)
	}
	p.crash(true)
	n.check(os.RemoveAll(dir))
	n.check(os.Rename(current, dir))
	return true
}

// cloned starts a copy of a node on another host while the node runs.
func cloned(n *nemesis, host string) bool {
	_, copied := n.copyData(host)
	defer os.RemoveAll(copied)
	cfg := n.processes[host].clusterConfig(newDisk(n.newRandom(), 0))
	cfg.Listener = n.net.Listen("clone:7101")
	cfg.DataDir = copied
	cfg.Secure = n.issue(auth.Node.Named(host)).SecureRaft
	cfg.Dial = n.net.Dialer("clone")
	clone, err := cluster.Open(cfg)
	if err == nil {
		err = clone.Close(context.Background())
		n.fail("a clone of %s was started: %v", host, err)
	} else if !strings.Contains(err.Error(), "another process runs as node") {
		n.fail("a clone of %s: %v", host, err)
	}
	return true
}
