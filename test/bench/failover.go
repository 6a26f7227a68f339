package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	killRate = 500 // operations a second while a leader is killed
	inFlight = 256 // callers that wait when a leader is killed
	// caughtUpLag is how many log entries a restarted node may be behind.
	caughtUpLag = 64
)

// victim is a system whose leader is killed.
type victim struct {
	*system
	leader func() *local.Process
	// restarted waits until a node that was killed and started again has caught up.
	restarted func(context.Context, *local.Process) error
}

// failover kills the leaders of Concordat and etcd in turn, under load.
func failover(ctx context.Context, b *bench) error {
	var victims []victim
	for i, start := range []func(context.Context, *testbed) (victim, error){concordatVictim, etcdVictim} {
		s, err := b.newTestbed(fmt.Sprintf("failover-%d", i+1))
		if err != nil {
			return err
		}
		defer b.closeTestbed(s)
		v, err := start(ctx, s)
		if err != nil {
			return err
		}
		victims = append(victims, v)
	}
	for range b.kills {
		for _, v := range victims {
			if err := b.killUnderLoad(ctx, v); err != nil {
				return fmt.Errorf("%s: %w", v.name, err)
			}
		}
		if err := b.killInFlight(ctx, victims[0]); err != nil {
			return err
		}
	}
	return nil
}

// kill kills the leader, calls after, and restarts the killed node.
func (v victim) kill(ctx context.Context, after func(killed time.Time) error) error {
	leader := v.leader()
	killed := time.Now()
	if err := leader.Kill(); err != nil {
		return err
	}
	return errors.Join(after(killed), leader.Start(), v.restarted(ctx, leader))
}

// killUnderLoad measures the time from the kill to the first response to a request that was due
// after the kill.
func (b *bench) killUnderLoad(ctx context.Context, v victim) error {
	if err := v.findLeader(ctx); err != nil {
		return err
	}
	l := startLoad(ctx, v.system, connections*callersPerConnection, killRate)
	defer l.stop()
	sleep(ctx, 500*time.Millisecond)
	return v.kill(ctx, func(killed time.Time) error {
		at, took := killed.Sub(l.began), time.Duration(0)
		err := until(ctx, "the system answers after the kill", func(context.Context) (bool, error) {
			l.mu.Lock()
			defer l.mu.Unlock()
			for _, a := range l.answers {
				if a.due >= at && (took == 0 || a.ended-at < took) {
					took = a.ended - at
				}
			}
			return took > 0, nil
		})
		if err == nil {
			b.results.add(v.name, afterKill, untilAnswer, milliseconds(took))
			b.logf("%s answers %.0f ms after the kill", v.name, milliseconds(took))
		}
		return err
	})
}

// killInFlight measures the time from the kill until every waiting caller is answered and
// nothing is unfinished. The callers send nothing after the kill.
func (b *bench) killInFlight(ctx context.Context, v victim) error {
	if err := v.findLeader(ctx); err != nil {
		return err
	}
	l := startLoad(ctx, v.system, inFlight, 0)
	defer l.stop()
	sleep(ctx, 500*time.Millisecond)
	return v.kill(ctx, func(killed time.Time) error {
		l.stop()
		err := errors.Join(l.err, v.findLeader(ctx), v.drain(ctx))
		b.results.add(v.name, fmt.Sprintf("%d callers wait at the kill", inFlight), untilSettled, milliseconds(time.Since(killed)))
		return err
	})
}

func concordatVictim(ctx context.Context, s *testbed) (v victim, err error) {
	c, err := s.startCluster(ctx, nil)
	if err != nil {
		return v, err
	}
	if _, err := s.startNoops(ctx, c, noopPair...); err != nil {
		return v, err
	}
	clients, err := s.connect(c.Addresses(), "")
	if err != nil {
		return v, err
	}
	v.system = c.system("concordat", func() []*client.Client { return clients }, none, noopBranches(noopPair, payloadBytes))
	v.leader = func() *local.Process { return c.Nodes[c.leader].Process }
	v.restarted = func(ctx context.Context, _ *local.Process) error { return c.caughtUp(ctx) }
	return v, nil
}

// caughtUp waits until all nodes are within caughtUpLag entries of each other.
func (c *cluster) caughtUp(ctx context.Context) error {
	return until(ctx, "all nodes have caught up", func(ctx context.Context) (bool, error) {
		low, high := ^uint64(0), uint64(0)
		for i, n := range c.Nodes {
			st, err := c.clients[i][0].Status(ctx, n.RPC)
			if err != nil {
				return false, err
			}
			low, high = min(low, st.GetAppliedIndex()), max(high, st.GetAppliedIndex())
		}
		return high-low <= caughtUpLag, nil
	})
}

func etcdVictim(ctx context.Context, s *testbed) (v victim, err error) {
	e, err := s.startMembers(ctx)
	if err != nil {
		return v, err
	}
	v.system = &system{name: "etcd", do: e.putAnywhere, findLeader: e.findLeader}
	v.leader = func() *local.Process { return e.members[e.leader] }
	v.restarted = func(ctx context.Context, p *local.Process) error {
		return until(ctx, "the member of etcd accepts puts again", func(ctx context.Context) (bool, error) {
			err := e.put(ctx, e.leader, 0, 0)
			return err == nil, err
		})
	}
	return v, nil
}

// inDoubt stops a participant until many transactions wait for it, and then kills the
// leader and resumes the participant.
func inDoubt(ctx context.Context, b *bench) error {
	s, err := b.newTestbed("in-doubt")
	if err != nil {
		return err
	}
	defer b.closeTestbed(s)
	limit := fmt.Sprint(b.inDoubt + 10_000)
	c, err := s.startCluster(ctx, nil, "--max-in-flight", limit, "--max-undelivered", limit, "--max-in-flight-bytes", fmt.Sprint(1<<30))
	if err != nil {
		return err
	}
	stopped, err := s.startNoops(ctx, c, noopPair[0])
	if err != nil {
		return err
	}
	if _, err := s.startNoops(ctx, c, noopPair[1]); err != nil {
		return err
	}
	idle, err := liveHeap(ctx, c.Nodes[c.leader])
	if err == nil {
		err = stopped.Pause()
	}
	if err == nil {
		err = c.abortMany(ctx, b.inDoubt)
	}
	if err == nil {
		err = c.findLeader(ctx) // so many transactions may have caused an election
	}
	if err != nil {
		return err
	}
	open, err1 := c.unfinished(ctx)
	heap, err2 := liveHeap(ctx, c.Nodes[c.leader])
	if err := errors.Join(err1, err2); err != nil || open < b.inDoubt {
		return fmt.Errorf("%d of %d transactions are unfinished: %w", open, b.inDoubt, err)
	}
	condition := fmt.Sprintf("%d in doubt", b.inDoubt)
	b.results.add("concordat", condition, "KiB of heap each", (heap-idle)/1024/float64(open))
	killed := time.Now()
	if err := errors.Join(c.Nodes[c.leader].Kill(), stopped.Resume(), c.findLeader(ctx)); err != nil {
		return err
	}
	if err := c.system("concordat", nil, none, nil).drain(ctx); err != nil {
		return err
	}
	b.results.add("concordat", condition, untilSettled, milliseconds(time.Since(killed)))
	return nil
}

// abortMany submits transactions that abort because one participant does not vote.
func (c *cluster) abortMany(ctx context.Context, n int) error {
	branches := noopBranches(noopPair, payloadBytes)(0, 0)
	return repeat(ctx, n, func(caller, _ int) error {
		r, err := c.atLeader()[caller%connections].SubmitProto(ctx, &pb.SubmitRequest{Branches: branches, Timeout: durationpb.New(fsm.MinTimeout)})
		if err == nil && r.GetOutcome() != pb.Outcome_ABORT {
			err = fmt.Errorf("%v although a participant does not vote", r.GetOutcome())
		}
		return err
	})
}

// liveHeap is a node's heap in bytes after two garbage collections: the second one frees
// what the first one left to finalizers and pools.
func liveHeap(ctx context.Context, n *local.Node) (float64, error) {
	for range 2 {
		if _, err := get(ctx, "https://"+n.HTTP+"/debug/pprof/heap?gc=1"); err != nil {
			return 0, err
		}
	}
	return metric(ctx, n, "go_memstats_heap_alloc_bytes")
}

func metric(ctx context.Context, n *local.Node, name string) (value float64, err error) {
	text, err := get(ctx, "https://"+n.HTTP+"/metrics")
	if err != nil {
		return 0, err
	}
	return metricIn(text, name)
}

func get(ctx context.Context, url string) ([]byte, error) {
	return request(ctx, http.MethodGet, url, "")
}

func request(ctx context.Context, method, url, body string) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", url, resp.Status)
	}
	return text, err
}

// retention measures memory, latency and the restart of nodes that keep as many finished
// transactions and outcomes as their limits allow.
func retention(ctx context.Context, b *bench) error {
	s, err := b.newTestbed("retention")
	if err != nil {
		return err
	}
	defer b.closeTestbed(s)
	c, err := s.startCluster(ctx, nil, "--retention-outcomes", fmt.Sprint(b.outcomes))
	if err != nil {
		return err
	}
	if _, err := s.startNoops(ctx, c, noopPair...); err != nil {
		return err
	}
	submits := c.system("concordat", c.atLeader, none, noopBranches(noopPair, payloadBytes))
	if err := b.measure(ctx, submits, "nothing kept", 64, 0); err != nil {
		return err
	}
	// An outcome of a refused id takes as much memory as any other, and less time to make.
	err = repeat(ctx, b.outcomes, func(caller int, number int) error {
		_, err := c.atLeader()[caller%connections].Abort(ctx, &pb.AbortRequest{Id: fmt.Sprintf("refused-%d", number)})
		return err
	})
	if err == nil {
		err = repeat(ctx, min(b.outcomes, fsm.DefaultRetentionCount), func(caller int, number int) error {
			return submits.do(ctx, caller, uint64(number))
		})
	}
	if err != nil {
		return err
	}
	condition := fmt.Sprintf("%d outcomes kept", b.outcomes)
	if err := b.measure(ctx, submits, condition, 64, 0); err != nil {
		return err
	}
	for range 3 {
		if err := c.findLeader(ctx); err != nil {
			return err
		}
		follower := c.Nodes[(c.leader+1)%nodes]
		if err := follower.Kill(); err != nil {
			return err
		}
		killed := time.Now()
		if err := errors.Join(follower.Start(), c.caughtUp(ctx)); err != nil {
			return err
		}
		b.results.add("concordat", condition, untilRestarted, time.Since(killed).Seconds())
	}
	return nil
}

// repeat calls do for each number below n, from many goroutines.
func repeat(ctx context.Context, n int, do func(caller, number int) error) error {
	errs := make([]error, connections*callersPerConnection)
	var callers sync.WaitGroup
	for caller := range errs {
		callers.Go(func() {
			for number := caller; number < n && ctx.Err() == nil && errs[caller] == nil; number += len(errs) {
				errs[caller] = do(caller, number)
			}
		})
	}
	callers.Wait()
	return errors.Join(append(errs, ctx.Err())...)
}
