package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"
)

// answer is one operation that succeeded, in time since the load began.
type answer struct{ due, ended time.Duration }

// load is a load on one system.
type load struct {
	began time.Time
	stop  func() // ends the load and waits for the calls that are in flight

	mu       sync.Mutex // guards the fields below
	answers  []answer   // in the order of their ends
	err      error      // the first one
	failures int
}

// startLoad starts a closed loop with the given number of callers, or an open loop if rate is not 0.
func startLoad(ctx context.Context, s *system, callers int, rate float64) *load {
	l := &load{began: time.Now()}
	ctx, cancel := context.WithCancel(ctx)
	first := uint64(l.began.UnixNano()) // numbers of earlier loads are smaller
	do := func(op operation) (pause time.Duration) {
		call, cancel := context.WithTimeout(context.WithoutCancel(ctx), callTimeout)
		defer cancel()
		return l.record(op.due, s.do(call, op.caller, first+op.number))
	}
	overflow := func(op operation) { l.record(op.due, errors.New("the queue of due operations is full")) }

	var running sync.WaitGroup
	running.Go(func() {
		if rate == 0 {
			closedLoop(ctx, callers, do)
		} else {
			openLoop(ctx, callers, rate, func(op operation) { do(op) }, overflow)
		}
	})
	l.stop = func() {
		cancel()
		running.Wait()
	}
	return l
}

// answered reports whether n operations have ended at or after since, or one has failed.
func (l *load) answered(since time.Duration, n int) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.err != nil || len(l.answers) >= n && l.answers[len(l.answers)-n].ended >= since
}

// longestCall returns the longest time from when an operation was due until it succeeded. The load must have stopped.
func (l *load) longestCall() (longest time.Duration) {
	for _, a := range l.answers {
		longest = max(longest, a.ended-a.due)
	}
	return longest
}

func (l *load) record(due time.Time, err error) (pause time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err != nil {
		l.err = cmp.Or(l.err, err)
		l.failures++
		return 10 * time.Millisecond
	}
	l.answers = append(l.answers, answer{due.Sub(l.began), time.Since(l.began)})
	return 0
}

// row is a system in a closed loop.
type row struct {
	*system
	callers  int
	compared bool // between trees
}

// measureRows warms each system up, and then measures the rows in turn. Their order is reversed after each round.
func (b *bench) measureRows(ctx context.Context, rows ...row) {
	rows = slices.DeleteFunc(rows, func(r row) bool { return b.Brief && !r.compared })
	most := map[*system]int{}
	for _, r := range rows {
		most[r.system] = max(most[r.system], r.callers)
	}
	for s, callers := range most { // connections open, and heaps and caches grow to their working size
		b.warmUp(ctx, s, callers, 2*b.Duration)
	}
	for round := range b.Rounds {
		for _, r := range rows {
			if r.compared {
				b.turn(round)
			}
			b.measure(ctx, r.system, clients(r.callers), r.callers, b.Duration)
		}
		slices.Reverse(rows)
	}
}

// retry calls f again if it fails, perhaps because the leader changed.
func retry(ctx context.Context, s *system, f func()) {
	for tries := 1; ; tries++ {
		err := try(func() {
			if s.findLeader != nil {
				s.findLeader(ctx)
			}
			f()
		})
		if err == nil {
			return
		} else if ctx.Err() != nil || tries == 3 {
			check(fmt.Errorf("%s: %w", s.name, err))
		}
		logf("%s is measured again: %v", s.name, err)
	}
}

// warmUp runs a closed loop that is not measured.
func (b *bench) warmUp(ctx context.Context, s *system, callers int, d time.Duration) {
	retry(ctx, s, func() {
		l := startLoad(ctx, s, callers, 0)
		sleep(ctx, d)
		l.stop()
		s.drain(ctx)
		check(l.err)
	})
}

// measure adds the figures of a system in a closed loop to the results.
func (b *bench) measure(ctx context.Context, s *system, condition string, callers int, d time.Duration) {
	retry(ctx, s, func() { b.measureOnce(ctx, s, condition, callers, d) })
}

func (b *bench) measureOnce(ctx context.Context, s *system, condition string, callers int, d time.Duration) {
	l := startLoad(ctx, s, callers, 0)
	defer l.stop()
	// Many callers get their answers in waves. So a short measurement is extended until it has several for each caller.
	wait := func(d time.Duration, answersEach int) time.Duration {
		since := time.Since(l.began)
		sleep(ctx, d)
		until(ctx, "the callers get answers", func(context.Context) (bool, error) { return l.answered(since, answersEach*callers+1), nil })
		return time.Since(l.began)
	}
	from := wait(b.Warmup, 1)
	before := usageOf(s)
	to := wait(d, 3)
	after := usageOf(s)
	l.stop()
	s.drain(ctx)
	check(errors.Join(l.err, ctx.Err()))
	var latencies []time.Duration
	for _, a := range l.answers {
		if a.ended >= from && a.ended <= to {
			latencies = append(latencies, a.ended-a.due)
		}
	}
	slices.Sort(latencies)
	add := func(name string, value float64) { b.add(s.name, condition, name, value) }
	n := float64(len(latencies))
	add(perSecond, n/(to-from).Seconds())
	for name, share := range map[string]float64{p50: 0.5, p99: 0.99, longest: 1} {
		add(name, milliseconds(latencies[min(int(n*share), len(latencies)-1)]))
	}
	perOperation := func(d time.Duration) float64 { return 1e6 * d.Seconds() / n }
	add(applicationCPU, perOperation(after.application-before.application))
	add(nodeCPU, perOperation(after.nodes-before.nodes))
	add(otherCPU, perOperation(after.others-before.others))
	busiest := time.Duration(0)
	for pid, used := range after.byNode {
		busiest = max(busiest, used-before.byNode[pid])
	}
	add(leaderCPU, perOperation(busiest))
	logf("%s: %s, %s: %.0f/s, p50 %.2f ms, CPU of nodes %.0f us", b.Tree, s.name, condition, n/(to-from).Seconds(),
		milliseconds(latencies[len(latencies)/2]), 1e6*(after.nodes-before.nodes).Seconds()/n)
}

func milliseconds(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }

const mebibyte = 1 << 20

// usage is the resource usage of a system.
type usage struct {
	application, nodes, others time.Duration         // processor time
	byNode                     map[int]time.Duration // by process id
	memory                     float64               // bytes of the largest node, without file-backed pages
}

func usageOf(s *system) usage {
	u := usage{application: processorTime(s.applications), others: processorTime(s.others()), byNode: map[int]time.Duration{}}
	for _, pid := range s.nodes() {
		u.byNode[pid] = processorTime([]int{pid})
		u.nodes += u.byNode[pid]
		u.memory = max(u.memory, 1024*procField(pid, "status", "RssAnon:"))
	}
	return u
}

// processorTime returns the time of processes in user and system mode, with that of their children
// that have exited. PostgreSQL has a process for each session, and the sum must not fall when one ends.
func processorTime(pids []int) (sum time.Duration) {
	for _, pid := range pids {
		var used unix.Timespec
		if unix.ClockGettime(int32(^pid<<3|2), &used) == nil { // as clock_getcpuclockid(3); /proc counts only in steps of 10 ms
			sum += time.Duration(used.Nano())
		}
		sum += timeOfExitedChildren(pid)
	}
	return sum
}

// tick is the unit of the times in /proc.
const tick = 10 * time.Millisecond

// timeOfExitedChildren returns cutime + cstime of proc_pid_stat(5), or 0 if the process itself has exited.
func timeOfExitedChildren(pid int) time.Duration {
	process, err := procfs.NewProc(pid)
	if err != nil {
		return 0
	}
	stat, err := process.Stat()
	if err != nil {
		return 0
	}
	return time.Duration(stat.CUTime+stat.CSTime) * tick
}

// procField returns the number after a name in one of a process's files.
func procField(pid int, file, name string) (value float64) {
	_, rest, _ := strings.Cut(string(must(os.ReadFile(fmt.Sprintf("/proc/%d/%s", pid, file)))), "\n"+name)
	must(fmt.Sscan(rest, &value))
	return value
}
