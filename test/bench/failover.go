package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/client"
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
	leader func() *localcluster.Process
	// restarted waits until a node that was killed and started again has caught up.
	restarted func(context.Context)
}

// failover kills the leaders of Concordat and etcd under load.
func failover(ctx context.Context, b *bench) {
	c := b.newTestbed("concordat").startCluster(ctx, localcluster.Config{})
	c.startNoops(ctx, noopPair...)
	clients := c.bed.connect(c.Addresses())
	concordat := victim{
		system: c.system("concordat", func() []*client.Client { return clients }, pids(), noopBranches(noopPair, payloadBytes)),
		leader: func() *localcluster.Process { return c.nodes[c.leader] }, restarted: c.awaitCaughtUp,
	}
	for round := range 2 * b.Rounds { // the election's timeouts are random
		b.turn(round)
		b.killUnderLoad(ctx, concordat)
	}
	for round := range b.Rounds {
		b.turn(round)
		b.killInFlight(ctx, concordat)
	}
	if b.Brief {
		return
	}
	b.turn(0)
	e := b.newTestbed("etcd").startEtcd(ctx)
	for range b.Rounds {
		b.killUnderLoad(ctx, victim{
			system: &system{name: "etcd", do: e.putAnywhere, findLeader: e.findLeader},
			leader: func() *localcluster.Process { return e.members[e.leader] },
			restarted: func(ctx context.Context) {
				until(ctx, "the member of etcd accepts puts again", func(ctx context.Context) (bool, error) { return true, e.putAtLeader(ctx, 0, 0) })
			},
		})
	}
}

// kill starts a load, kills the leader, calls after, and restarts the killed node.
func (b *bench) kill(ctx context.Context, v victim, callers int, rate float64, after func(l *load, killed time.Time)) {
	v.findLeader(ctx)
	l := startLoad(ctx, v.system, callers, rate)
	defer l.stop()
	sleep(ctx, 2*b.Warmup)
	leader := v.leader()
	killed := time.Now()
	check(leader.Kill())
	after(l, killed)
	check(leader.Start())
	v.restarted(ctx)
}

// killUnderLoad measures the time from the kill to the first response to a request that was due
// after the kill.
func (b *bench) killUnderLoad(ctx context.Context, v victim) {
	b.kill(ctx, v, connections*callersPerConnection, killRate, func(l *load, killed time.Time) {
		b.addTime(v.name, afterKill, untilAnswer, l.pauseAfter(ctx, killed))
	})
}

// pauseAfter returns the time from a fault to the first response to a request that was due after it.
func (l *load) pauseAfter(ctx context.Context, fault time.Time) (took time.Duration) {
	at := fault.Sub(l.began)
	until(ctx, "the system answers after the fault", func(context.Context) (bool, error) {
		l.mu.Lock()
		defer l.mu.Unlock()
		for _, a := range l.answers {
			if a.due >= at && (took == 0 || a.ended-at < took) {
				took = a.ended - at
			}
		}
		return took > 0, nil
	})
	return took
}

// killInFlight measures the time from the kill until every waiting caller is answered and
// nothing is unfinished. The callers send nothing after the kill.
func (b *bench) killInFlight(ctx context.Context, v victim) {
	b.kill(ctx, v, inFlight, 0, func(l *load, killed time.Time) {
		l.stop()
		check(l.err)
		v.drain(ctx)
		b.addTime(v.name, callersWait, untilSettled, time.Since(killed))
	})
}

// awaitCaughtUp waits until all nodes are within caughtUpLag entries of each other.
func (c *cluster) awaitCaughtUp(ctx context.Context) {
	until(ctx, "all nodes have caught up", func(ctx context.Context) (bool, error) {
		low := ^uint64(0)
		high := uint64(0)
		for i, n := range c.Nodes {
			st, err := c.clients[i][0].Status(ctx, n.RPC)
			if err != nil {
				return false, err
			}
			low = min(low, st.GetAppliedIndex())
			high = max(high, st.GetAppliedIndex())
		}
		return high-low <= caughtUpLag, nil
	})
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

// repeat calls do for each number below n, from so many goroutines. Each tolerates three errors: a leader may change.
func repeat(ctx context.Context, n, goroutines int, do func(caller, number int) error) {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	var callers sync.WaitGroup
	for caller := range goroutines {
		callers.Go(func() {
			for number, failures := caller, 0; number < n && ctx.Err() == nil; {
				if err := do(caller, number); err == nil {
					number += goroutines
				} else if failures++; failures > 3 {
					fail(err)
				}
			}
		})
	}
	callers.Wait()
	check(context.Cause(ctx))
}
