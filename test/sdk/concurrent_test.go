package sdk

import (
	"bytes"
	"sync/atomic"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// A rendezvous delays a command on its way to one database until the application has sent it to the other too.
type rendezvous struct {
	command string
	partner chan struct{}
	met     atomic.Bool
}

func (r *rendezvous) delay(request []byte) {
	if r.met.Load() || !bytes.Contains(request, []byte(r.command)) {
		return
	}

	select {
	case r.partner <- struct{}{}:
	case <-r.partner:
	case <-time.After(Timeout / 2):
		return
	}
	r.met.Store(true)
}

func endsBranchesConcurrently(c *C) {
	var current atomic.Pointer[rendezvous]
	inspect := func(request []byte) (losesAnswer bool) {
		if r := current.Load(); r != nil {
			r.delay(request)
		}
		return false
	}

	pools := c.Pools
	pools.A.Port, _ = lossyRelay(c, pools.A.Port, inspect)
	pools.B.Port, _ = lossyRelay(c, pools.B.Port, inspect)
	app := c.StartApp(pools)

	overlaps := func(role, command string, steps ...Step) {
		r := &rendezvous{command: command, partner: make(chan struct{})}
		current.Store(r)
		c.PostTo(app, "/run", nil, Transaction(steps...)).OK()
		c.Check(r.met.Load(), "%s has not sent %s to both databases at once", role, command)
	}

	x, y := c.Rows()
	prepare := c.Dialect("PREPARE TRANSACTION", "XA PREPARE")
	commit := c.Dialect("COMMIT PREPARED", "XA COMMIT")
	overlaps("a caller", prepare, x.Add(1), y.Add(1))
	if c.Engine == MySQL { // the agents commit
		c.PostTo(app, "/run", nil, Transaction(x.Add(1), y.Add(1))).OK()
	} else {
		overlaps("a caller", commit, x.Add(1), y.Add(1))
	}
	overlaps("a service", prepare, app.Call(x.Add(1), y.Add(1)))
	x.Is(103)
	y.Is(103)
}
