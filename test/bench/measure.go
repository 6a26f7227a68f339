package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	nodebench "github.com/concordat-tx/concordat/node/bench"
)

// quantiles of latency that are reported, in percent.
var quantiles = []float64{0, 10, 50, 90, 99, 99.9, 100}

// answer is one operation that succeeded, in time since the load began.
type answer struct{ due, ended time.Duration }

// load is a load on one system.
type load struct {
	system *system
	began  time.Time
	stop   func() // ends the load and waits for the calls that are in flight

	mu      sync.Mutex // guards the fields below
	answers []answer
	failed  int
	err     error // the first one
}

// startLoad starts a closed loop with the given number of callers, or an open loop if rate is not 0.
func startLoad(ctx context.Context, s *system, callers int, rate float64) *load {
	l := &load{system: s, began: time.Now()}
	ctx, cancel := context.WithCancel(ctx)
	first := uint64(l.began.UnixNano()) // numbers of earlier loads are smaller
	generator := &nodebench.Load{Concurrency: callers, Rate: rate, Arrivals: nodebench.Even, Backlog: 50_000}
	generator.Do = func(op nodebench.Operation) time.Duration {
		call, cancel := context.WithTimeout(context.WithoutCancel(ctx), callTimeout)
		defer cancel()
		if s.begin == nil {
			return l.record(op.Due, s.do(call, op.Caller, first+op.Number))
		}
		commit, err := s.begin(call, first+op.Number)
		if op.Due = time.Now(); err == nil {
			err = commit(call)
		}
		return l.record(op.Due, err)
	}
	generator.Overflow = func(op nodebench.Operation) { l.record(op.Due, errors.New("the backlog is full")) }
	var running sync.WaitGroup
	running.Go(func() { generator.Run(ctx) })
	l.stop = func() {
		cancel()
		running.Wait()
	}
	return l
}

// answered returns the number of operations that ended at or after since.
func (l *load) answered(since time.Duration) (n int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := len(l.answers) - 1; i >= 0 && l.answers[i].ended >= since; i-- {
		n++
	}
	return n
}

func (l *load) record(due time.Time, err error) (pause time.Duration) {
	a := answer{due.Sub(l.began), time.Since(l.began)}
	l.mu.Lock()
	defer l.mu.Unlock()
	if err != nil {
		l.failed++
		l.err = cmp.Or(l.err, err)
		return 10 * time.Millisecond
	}
	l.answers = append(l.answers, a)
	return 0
}

// measure adds the figures of a system under a load to the results. A measurement that
// fails, perhaps because the leader changed, is repeated.
func (b *bench) measure(ctx context.Context, s *system, condition string, callers int, rate float64) error {
	var err error
	for range 3 {
		if err = b.measureOnce(ctx, s, condition, callers, rate); err == nil || ctx.Err() != nil {
			return err
		}
		b.logf("%s, %s, is measured again: %v", s.name, condition, err)
	}
	return err
}

func (b *bench) measureOnce(ctx context.Context, s *system, condition string, callers int, rate float64) error {
	if s.findLeader != nil {
		if err := s.findLeader(ctx); err != nil {
			return err
		}
	}
	l := startLoad(ctx, s, callers, rate)
	defer l.stop()
	sleep(ctx, b.warmup)
	from, begun := time.Since(l.began), time.Now()
	before, err1 := usageOf(s)
	enough := 1
	if rate == 0 {
		enough = callers
	}
	for range 40 { // a busy machine may need more time for one answer a client
		if sleep(ctx, b.duration); l.answered(from) >= enough {
			break
		}
	}
	to := time.Since(l.began)
	after, err2 := usageOf(s)
	l.stop()
	if err := errors.Join(err1, err2, l.err, ctx.Err(), s.drain(ctx)); err != nil {
		return err
	}
	var latencies []time.Duration
	gap, last := time.Duration(0), from
	slices.SortFunc(l.answers, func(a, b answer) int { return cmp.Compare(a.ended, b.ended) })
	for _, a := range l.answers {
		if a.ended >= from && a.ended < to {
			latencies = append(latencies, a.ended-a.due)
			gap, last = max(gap, a.ended-last), a.ended
		}
	}
	if len(latencies) == 0 {
		return errors.New("no operation ended in the measured time")
	}
	slices.Sort(latencies)
	add := func(name string, value float64) { b.results.add(s.name, condition, name, value) }
	n := float64(len(latencies))
	add(perSecond, n/(to-from).Seconds())
	for _, q := range quantiles {
		add(quantileName(q), milliseconds(latencies[min(int(n*q/100), len(latencies)-1)]))
	}
	add(longestGap, milliseconds(gap))
	add(nodeCPU, 1e6*(after.nodes.cpu-before.nodes.cpu).Seconds()/n)
	add(otherCPU, 1e6*(after.others.cpu-before.others.cpu).Seconds()/n)
	add(machineCPU, 1e6*(after.machine-before.machine).Seconds()/n)
	add(diskWritten, (after.nodes.written-before.nodes.written)/1024/n/max(1, float64(len(s.nodes()))))
	add(memory, after.nodes.memory/mebibyte)
	b.logf("%s, %s: %.0f/s, p50 %.2f ms, after %s", s.name, condition, n/(to-from).Seconds(),
		milliseconds(latencies[len(latencies)/2]), time.Since(begun).Round(time.Millisecond))
	return nil
}

func quantileName(q float64) string { return fmt.Sprintf("p%v ms", q) }

func milliseconds(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }

const mebibyte = 1 << 20

// usage is the resource usage of a group of processes.
type usage struct {
	cpu     time.Duration // user and system mode
	written float64       // bytes written to disk
	memory  float64       // bytes of the largest process, without file-backed pages
}

// systemUsage is the usage of a system's nodes and of its other processes.
type systemUsage struct {
	nodes, others usage
	machine       time.Duration // processor time of the whole machine, with the clients and the kernel's own threads
}

func usageOf(s *system) (u systemUsage, err error) {
	var err1, err2, err3 error
	u.nodes, err1 = processUsage(s.nodes())
	u.others, err2 = processUsage(s.others())
	u.machine, err3 = busyTime()
	return u, errors.Join(err1, err2, err3)
}

// tick is the unit of processor time in /proc on every Linux.
const tick = time.Second / 100

// busyTime returns how long all processors have worked since the machine started.
func busyTime() (time.Duration, error) {
	stat, err := os.ReadFile("/proc/stat")
	if err != nil {
		return 0, err
	}
	var user, nice, system, idle, ioWait, irq, softIRQ time.Duration
	_, err = fmt.Sscanf(string(stat), "cpu %d %d %d %d %d %d %d", &user, &nice, &system, &idle, &ioWait, &irq, &softIRQ)
	return (user + nice + system + irq + softIRQ) * tick, err
}

// processUsage reads /proc. It skips processes that have exited.
func processUsage(pids []int) (u usage, err error) {
	for _, pid := range pids {
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
		if errors.Is(err, fs.ErrNotExist) {
			continue
		} else if err != nil {
			return u, err
		}
		// The name, in parentheses, may contain spaces; utime and stime are fields 14 and 15.
		fields := bytes.Fields(stat[bytes.LastIndexByte(stat, ')')+1:])
		for _, field := range fields[14-3 : 16-3] {
			ticks, err := strconv.Atoi(string(field))
			if err != nil {
				return u, err
			}
			u.cpu += time.Duration(ticks) * tick
		}
		written, err1 := procField(pid, "io", "write_bytes:")
		anonymous, err2 := procField(pid, "status", "RssAnon:")
		if err := errors.Join(err1, err2); err != nil {
			return u, err
		}
		u.written += written
		u.memory = max(u.memory, anonymous*1024)
	}
	return u, nil
}

// procField returns the number after a name in one of a process's files.
func procField(pid int, file, name string) (float64, error) {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/%s", pid, file))
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(text)) {
		if rest, found := strings.CutPrefix(line, name); found {
			return strconv.ParseFloat(strings.Fields(rest)[0], 64)
		}
	}
	return 0, fmt.Errorf("/proc/%d/%s has no %s", pid, file, name)
}

// metricIn adds up a metric over its labels.
func metricIn(text []byte, name string) (sum float64, err error) {
	err = fmt.Errorf("there is no metric %s", name)
	for line := range strings.Lines(string(text)) {
		rest, found := strings.CutPrefix(line, name)
		if !found || rest[0] != ' ' && rest[0] != '{' {
			continue
		}
		value, parseErr := strconv.ParseFloat(strings.TrimSpace(rest[strings.LastIndexByte(rest, ' '):]), 64)
		if parseErr != nil {
			return 0, parseErr
		}
		sum, err = sum+value, nil
	}
	return sum, err
}
