package console

import (
	"context"
	"net/http"
	"time"

	"github.com/concordat-tx/concordat/rpc/client"
)

// Demo controls the processes of 'concordat demo'. Its methods are called concurrently, for signed-in users only.
type Demo interface {
	State() DemoState
	// SetFault starts a fault of the named process. NoFault restores the process.
	SetFault(ctx context.Context, process string, fault Fault) error
}

// Fault is what the user has done to a process.
type Fault string

// The faults, as the page displays them.
const (
	NoFault Fault = ""
	Killed  Fault = "killed"
	Paused  Fault = "paused"
	CutOff  Fault = "cut off"
)

// DemoState is what the page shows of the demo.
type DemoState struct {
	Ready     bool          `json:"ready"` // false until the demo has finished its own failover
	Processes []DemoProcess `json:"processes"`
	Checks    *DemoChecks   `json:"checks"` // nil before the first audit
}

// DemoProcess is a node, a participant or a database server.
type DemoProcess struct {
	Name      string `json:"name"`
	Fault     Fault  `json:"fault"`
	CanCutOff bool   `json:"can_cut_off"`
}

// DemoChecks is the result of one audit of the participants' data.
type DemoChecks struct {
	Time     time.Time `json:"time"`
	Bookings int       `json:"bookings"`
	// The first violation of each invariant; empty if it holds.
	Atomicity string `json:"atomicity"`
	Balances  string `json:"balances"`
}

func (h *handler) demoState(context.Context, *client.Client, *http.Request) (any, error) {
	return h.demo.State(), nil
}

func (h *handler) setFault(ctx context.Context, _ *client.Client, r *http.Request) (any, error) {
	var p DemoProcess
	if err := decode(r, &p); err != nil {
		return nil, err
	}
	return object{}, h.demo.SetFault(ctx, p.Name, p.Fault)
}
