package sdk

import (
	"time"

	"github.com/concordat-tx/concordat/participant/schema"
	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// stopsAtABreakpoint pauses a caller and a service for longer than the timeout and the deadline in their code.
func stopsAtABreakpoint(c *C) {
	setup := func(debug bool) {
		c.Must(c.A.Server.Process.Setup(c.Context(), c.A.Name, schema.Options{AgentUser: c.A.Name, AllowsDebugTimeouts: debug}))
	}
	debugged := c.StartApp(c.Pools, "CONCORDAT_DEBUG_TIMEOUTS=1")
	x := c.Row("a")
	const limit = 300 * time.Millisecond
	pause := Sleep(2 * limit)
	paused := func(service *App) Step {
		step := Transaction(service.Call(x.Exec(1), pause), pause).With("timeout", limit).With("max_retries", 0)
		if c.Language == "go" { // its deadline is that of the application's own context
			return step
		}
		return step.With("deadline", limit)
	}

	c.PostTo(debugged, "/run", nil, Transaction(x.Exec(1))).Fails(Any, "CONCORDAT_DEBUG_TIMEOUTS")

	setup(true)
	defer setup(false)
	c.PostTo(debugged, "/run", nil, paused(debugged)).OK()
	x.Is(101)

	// Neither a service nor a caller without the variable accepts the longer time.
	c.PostTo(debugged, "/run", nil, paused(c.App)).Fails(Any, "CONCORDAT_DEBUG_TIMEOUTS")
	c.Script(paused(debugged)).Fails(Any)
	x.Unlocked()
	x.Is(101)
}
