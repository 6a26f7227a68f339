//go:build linux && soak

package chaos

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/test/chaos/sandbox"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

const (
	slowSync = 400 * time.Millisecond
	// resumeWithin bounds the time from the impairment of a leader until commits have resumed.
	resumeWithin = 5 * time.Second
	// settleTime is how long a node that was slow is not trusted to take over (ADR 0086).
	settleTime = 10 * time.Second
)

// impairment injects a fault, and returns the function that ends it. log is the pipe of the leader's log.
type impairment func(c *testbed, leader string, log *logPipe) (heal func())

// impair returns a fault during which commits must resume.
func impair(inject impairment) func(*testbed, *fault) {
	return func(c *testbed, f *fault) {
		// The restart also ends the backoff after an earlier handover.
		c.expectExit(f.target)
		log := c.restartWithLogPipe(f.target)
		c.await(f.target+" leads again", cluster.Patience, func(ctx context.Context) error {
			_, err := c.Client.TransferLeadership(ctx, f.target)
			return err
		})
		before := c.commitRate(settleTime)

		heal := inject(c, f.target, log)
		began := time.Now()
		const step = 200 * time.Millisecond
		var pause time.Duration
		for time.Since(began) < resumeWithin {
			if c.commitRate(step) < before/10 {
				pause = time.Since(began)
			}
		}

		// The rate of this load varies widely, so the limit only tells a leader that serves from one that does not.
		during := c.commitRate(3 * time.Second)
		f.effect = fmt.Sprintf("a pause of %.1fs, then %.2f of the former rate", pause.Seconds(), during/before)
		if during < before/3 {
			c.problem("commits have not resumed within %s of %s: %s", resumeWithin, f.name, f.effect)
		}
		f.heal = func() {
			heal()
			c.restartExited(f.target)
		}
	}
}

// commitRate returns the commits per second during the next d.
func (c *testbed) commitRate(d time.Duration) float64 {
	c.newCommits()
	time.Sleep(d)
	return float64(c.newCommits()) / d.Seconds()
}

func dropInbound(c *testbed, leader string, _ *logPipe) func() {
	n := c.Nodes[slices.Index(nodes, leader)]
	var ports []string
	for _, address := range []string{n.RPC, n.Raft, n.HTTP} {
		_, port, _ := net.SplitHostPort(address)
		ports = append(ports, port)
	}
	must(c.T, c.network.DropInbound(leader, ports...))
	return func() { must(c.T, c.network.Heal(leader)) }
}

func delaySyncs(by time.Duration) impairment {
	return func(c *testbed, node string, _ *logPipe) func() {
		trace, err := sandbox.TraceSyncs(c.process(node), fmt.Sprintf(sandbox.DelaySyncs, by.Microseconds()))
		must(c.T, err)
		return func() { trace.Detach() }
	}
}

// stallLog stops reading the leader's log and fills the pipe. A silent follower then gives Raft something to log.
func stallLog(c *testbed, leader string, log *logPipe) func() {
	must(c.T, log.reader.SetReadDeadline(time.Now()))
	go func() { _, _ = log.writer.Write(slices.Repeat([]byte("\n"), 1<<17)) }()

	follower := c.process(nodesExcept(leader)[0])
	must(c.T, follower.Pause())
	time.AfterFunc(1500*time.Millisecond, func() { _ = follower.Resume() })
	return func() {
		must(c.T, log.reader.SetReadDeadline(time.Time{}))
		go log.copy()
	}
}

// logPipe carries the log of a process to its file, as under systemd.
type logPipe struct{ reader, writer, file *os.File }

func (l *logPipe) copy() { _, _ = io.Copy(l.file, l.reader) }

func (c *testbed) restartWithLogPipe(node string) *logPipe {
	p := c.process(node)
	reader, writer, err := os.Pipe()
	must(c.T, err)
	file, err := os.OpenFile(p.Log, os.O_APPEND|os.O_WRONLY, 0)
	must(c.T, err)
	log := &logPipe{reader, writer, file}
	go log.copy()

	place := p.Configure
	defer func() { p.Configure = place }()
	p.Configure = func(cmd *exec.Cmd) {
		place(cmd)
		cmd.Stderr = writer
	}
	c.Kill(p)
	c.Restart(p)
	return log
}
