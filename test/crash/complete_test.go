//go:build soak

package crash

import (
	"fmt"
	"net"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/failpoint"
)

// TestPointsAreComplete checks that no crash point is missing. It traces the system calls of all processes
// through a transaction and a snapshot. Every file modification and every message sent or received must lie
// between two crash points on the same thread.
func TestPointsAreComplete(t *testing.T) {
	tr := newTracer(t)
	log := filepath.Join(t.TempDir(), "passed")
	// Disable multiplexing: messages in one frame would be covered by each other's points, and a frame that only cancels
	// a call has none. The client needs this too, because it probes the node while its Submit is slow.
	// Disable TLS: the checker parses the bytes of each system call.
	env := []string{failpoint.LogVariable + "=" + log, "CONCORDAT_CARRY=never", withoutTLS}
	h := startHarness(t, env...)
	for _, p := range h.Processes() {
		tr.attach(p.Name, p.PID())
	}
	h.round++
	args := append(submitArgs(h.transaction("commit", "", "")), "--nodes", strings.Join(h.Addresses(), ","), "--wait", "completed")
	if out, err := tr.run("client", env, args...); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	before := h.newestSnapshot("n1")
	for deadline := time.Now().Add(3 * cluster.Patience); h.newestSnapshot("n1") == before && time.Now().Before(deadline); {
		h.workload()
	}
	// Run a few transactions sequentially, so that the trace has unbatched messages of each kind and the steps
	// that follow a snapshot.
	for range 6 {
		h.round++
		h.run(h.transaction("refuse", "", ""))
		h.run(h.transaction("abort", "", `,{"op":"check","key":"never","exists":true}`))
	}
	c := newChecker(h, log, tr.stop())
	for _, problems := range c.check() {
		t.Error(problems)
	}
	c.checkSensitivity(t)
}

// checker matches system calls against crash points.
type checker struct {
	h       *harness
	log     string
	stages  map[string]failpoint.Stage // by point, for messages only
	grpc    map[string]bool            // ports
	raft    map[string]bool
	threads map[string][]event
	seen    map[string]int // hits of each step's "before" point
}

func newChecker(h *harness, log string, traces map[string][]systemCall) *checker {
	c := &checker{h: h, log: log, stages: map[string]failpoint.Stage{}, grpc: map[string]bool{}, raft: map[string]bool{}, threads: map[string][]event{}, seen: map[string]int{}}
	port := func(address string) string { _, p, _ := net.SplitHostPort(address); return p }
	for _, n := range h.Nodes {
		c.grpc[port(n.RPC)], c.raft[port(n.Raft)] = true, true
	}
	for _, p := range h.Participants {
		c.grpc[port(p.Endpoint)] = true
	}
	calls := append([]*failpoint.Call{failpoint.Hello, failpoint.Verdict}, failpoint.Calls...)
	calls = append(calls, failpoint.CallOf("/grpc.health.v1.Health/Check", false)) // the nodes check each other's APIs
	for _, e := range failpoint.Exempt {
		calls = append(calls, failpoint.CallOf(e.Method, false), failpoint.CallOf(e.Method, true))
	}
	for _, call := range calls {
		for s := failpoint.SendBefore; s <= failpoint.AnswerAfter; s++ {
			c.stages[call.At(s)] = s
		}
	}
	for thread, list := range traces {
		for i := range list {
			if e, ok := c.event(&list[i]); ok {
				c.threads[thread] = append(c.threads[thread], e)
				if step, ok := strings.CutSuffix(e.point, ".before"); ok {
					c.seen[step]++
				}
			}
		}
		// A trace may begin in the middle of a step, after its "before" point.
		events := c.threads[thread]
		if i := slices.IndexFunc(events, func(e event) bool { return e.point != "" }); i >= 0 {
			if step, ok := strings.CutSuffix(events[i].point, ".after"); ok {
				c.threads[thread] = slices.Insert(events, 0, event{point: step + ".before"})
			}
		}
	}
	return c
}

// processOf strips the thread id from a name of the form process.tid.
func processOf(thread string) string { return strings.TrimSuffix(thread, filepath.Ext(thread)) }

// event is a classified system call: a crash point hit, a durable step, or part of a message.
type event struct {
	call    *systemCall
	point   string
	durable bool

	outbound     bool
	begins, ends bool // contains part of a message; contains the end of a message
	hello        bool // the body of an inbound handshake frame
}

var connection = regexp.MustCompile(`^TCP(?:v6)?:\[.*:(\d+)->.*:(\d+)\]$`)

// event classifies call. It returns false if the call is irrelevant.
func (c *checker) event(call *systemCall) (event, bool) {
	e := event{call: call}
	if call.file == c.log {
		e.point = strings.TrimSpace(strings.Join(call.texts, ""))
		return e, e.point != ""
	}
	if ports := connection.FindStringSubmatch(call.file); ports != nil {
		return c.message(e, ports[1:])
	}
	path := call.file
	switch call.name {
	case "write", "writev", "pwrite64", "pwritev", "fsync", "fdatasync", "msync", "ftruncate", "fallocate":
	case "read", "readv", "recvfrom", "recvmsg", "sendto", "sendmsg":
		return e, false
	default: // openat and the variants of rename, link and unlink
		if call.result < 0 || len(call.texts) == 0 || call.name == "openat" && !strings.Contains(call.args, "O_CREAT") {
			return e, false
		}
		path = call.texts[len(call.texts)-1]
	}
	pebble := strings.Contains(path, "/kv/") // participant/internal/store has its own crash tests
	e.durable = strings.HasPrefix(path, c.h.Dir+"/") && !pebble && !strings.HasSuffix(path, ".log")
	return e, e.durable
}

// message classifies a call on a TCP connection between ports.
func (c *checker) message(e event, ports []string) (event, bool) {
	grpc := c.grpc[ports[0]] || c.grpc[ports[1]]
	raft := c.raft[ports[0]] || c.raft[ports[1]]
	if !grpc && !raft || e.call.result <= 0 {
		return e, false
	}
	data := strings.Join(e.call.texts, "")
	e.outbound = slices.Contains([]string{"write", "writev", "sendto", "sendmsg"}, e.call.name)
	e.begins = true
	e.ends = true
	switch {
	case grpc:
		e.begins, e.ends = parts([]byte(strings.TrimPrefix(data, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")))
	case strings.HasPrefix(data, "CCDR"): // header of a handshake frame
		e.ends = false
	case strings.HasPrefix(data, `{"node":`) && !e.outbound:
		// Body of a handshake frame. The goroutine may switch threads before it reaches the point.
		e.hello = true
		e.ends = false
	}
	return e, true
}

// parts reports whether the HTTP/2 frames in p contain part of a message, and whether they end one.
func parts(p []byte) (part, end bool) {
	for len(p) >= 9 {
		size := int(p[0])<<16 | int(p[1])<<8 | int(p[2])
		const data, headers, endStream = 0, 1, 1
		ends := p[4]&endStream != 0
		if kind := p[3]; kind == data || kind == headers && ends { // headers alone are not a message yet
			part = true
			end = end || ends
		}
		p = p[min(len(p), 9+size):]
	}
	return part, end
}

// check describes each event that is not covered by crash points. It ignores the points of the steps listed in
// without.
func (c *checker) check(without ...string) (problems []string) {
	hellos := map[string]int{} // uncovered inbound handshake frames, by process
	for thread, list := range c.threads {
		var durable, writes []string // steps between their "before" and "after" points
		var arrived *event           // an inbound message that has not hit a point yet
		for i := range list {
			e := &list[i]
			why := ""
			switch {
			case e.point != "":
				c.pass(e.point, without, &durable, &writes, &arrived, hellos, processOf(thread))
			case e.durable && len(durable) == 0:
				why = "durable step without crash points"
			case e.durable:
			case e.outbound && e.begins && len(writes) == 0:
				why = "message sent without crash points"
			case !e.outbound:
				if arrived != nil {
					why = "message received without crash points: " + arrived.call.String() + "; then"
				}
				if arrived = nil; e.ends {
					arrived = e
				}
				if e.hello {
					hellos[processOf(thread)]++
				}
			}
			if why != "" {
				problems = append(problems, fmt.Sprintf("%s: %s: %s", thread, why, e.call))
			}
		}
	}
	for process, n := range hellos {
		if n > 0 {
			problems = append(problems, fmt.Sprintf("%s: %d handshake frames received without crash points", process, n))
		}
	}
	return problems
}

// pass records that a thread hit a point.
func (c *checker) pass(point string, without []string, durable, writes *[]string, arrived **event, hellos map[string]int, process string) {
	step, before := strings.CutSuffix(point, ".before")
	step = strings.TrimSuffix(step, ".after")
	if slices.Contains(without, step) {
		return
	}
	list := durable
	if stage, message := c.stages[point]; message {
		switch stage {
		case failpoint.ReceiveBefore, failpoint.ReturnBefore:
			if *arrived = nil; strings.Contains(point, "."+failpoint.Hello.Name+".") || strings.Contains(point, "."+failpoint.Verdict.Name+".") {
				hellos[process]--
			}
			return
		case failpoint.ReceiveAfter, failpoint.ReturnAfter:
			return
		}
		list = writes
	}
	if before {
		*list = append(*list, step)
	} else if i := slices.Index(*list, step); i >= 0 {
		*list = slices.Delete(*list, i, i+1)
	}
}

// checkSensitivity verifies that check fails if the points of any one step are ignored.
func (c *checker) checkSensitivity(t *testing.T) {
	t.Helper()
	for _, step := range strings.Fields("client.submit.send node.submit.receive node.log.store leader.append.send follower.append.receive " +
		"leader.prepare.send participant.prepare.receive participant.prepared.write participant.store.commit participant.prepare.answer " +
		"participant.commit.receive participant.settled.write participant.commit.answer node.submit.answer node.snapshot.finish node.log.delete") {
		if c.seen[step] == 0 {
			t.Errorf("incomplete trace: %s is missing", step)
		}
	}
	tried := 0
	for step, times := range c.seen {
		_, message := c.stages[step+".before"]
		switch {
		case strings.HasPrefix(step, "participant.") && strings.HasSuffix(step, ".write"), strings.HasPrefix(step, "participant.store."):
			continue // Pebble writes on its own thread
		case step == "node.file.rename":
			continue // it lies inside the step that writes the file, which a late handshake brings into the trace
		case message && times < 4, strings.HasPrefix(step, "exempt"):
			continue // too rare: every occurrence may have been batched with another message
		}
		if found := c.check(step); len(found) == 0 {
			t.Errorf("the check does not detect that the points of %s are missing", step)
		}
		tried++
	}
	if tried < 20 {
		t.Errorf("only %d points tried", tried)
	}
	t.Logf("%d steps and messages in the traces; without any of them the check fails", tried)
}
