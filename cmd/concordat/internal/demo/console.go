package demo

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc"
)

// thinkTime is a client's pause between bookings. It leaves processor time for the browser.
const thinkTime = 25 * time.Millisecond

// controls is what the console's page for the demo shows and does.
type controls struct {
	cluster *cluster
	audit   liveAudit
	opened  atomic.Bool // a browser has signed in and asked for the state
	ready   atomic.Bool // the buttons work
	mu      sync.Mutex  // held while a fault starts or ends
}

// start enables the buttons. Once the console is open, clients book and the audit runs until stop.
func (c *controls) start(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var tasks sync.WaitGroup
	repeat := func(pause time.Duration, task func(context.Context)) {
		tasks.Go(func() {
			for retry.Sleep(ctx, pause) == nil {
				if c.opened.Load() {
					task(ctx)
				}
			}
		})
	}
	for range clients {
		repeat(thinkTime, c.audit.book)
	}
	repeat(time.Second, c.audit.run)
	c.ready.Store(true)
	return func() {
		c.mu.Lock() // a restart must not overlap with the shutdown
		defer c.mu.Unlock()
		c.ready.Store(false)
		cancel()
		tasks.Wait()
	}
}

// exited reports whether p has exited although the console did not kill it.
func (c *controls) exited(p *process) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return !p.Running() && p.fault != killed
}

// State returns what the page shows of the demo.
func (c *controls) State() any {
	c.opened.Store(true)
	c.mu.Lock()
	defer c.mu.Unlock()
	var processes []map[string]any
	for _, p := range c.cluster.processes {
		processes = append(processes, map[string]any{"name": p.name, "fault": p.fault, "can_cut_off": localcluster.CanCutOff && p.relays != nil})
	}
	return map[string]any{"ready": c.ready.Load(), "processes": processes, "checks": c.audit.latest.Load()}
}

// SetFault injects a fault into a process, or clears the current one if fault is empty.
func (c *controls) SetFault(ctx context.Context, name, fault string) error {
	p, err := c.cluster.process(name)
	if err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	switch current := p.fault; {
	case !c.ready.Load():
		return rpc.Errorf(rpc.ReasonNotReady, "the demo is running its own failover; try again in a few seconds")
	case fault == "":
		p.fault = "" // if a restart fails, supervise tries again
		return p.endFault(ctx, current)
	case current != "":
		return rpc.Errorf(rpc.ReasonConflictingState, "%s is %s; restore it first", p.name, current)
	}
	if err := p.startFault(fault); err != nil {
		return err
	}
	p.fault = fault
	return nil
}
