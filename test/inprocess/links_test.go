package inprocess

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/test/support/seed"
	"github.com/concordat-tx/concordat/test/support/simnet"
)

// latency is the least one-way delay of the network. Computing takes no virtual time, so a process has done all that it
// can do before its next message arrives anywhere.
const latency = time.Millisecond

// linkMode is how a link treats traffic. A higher mode takes precedence.
type linkMode int

const (
	pass      linkMode = iota
	blackhole          // see simnet.Network.Cut
	refuse             // see simnet.Network.Refuse
)

// link is the connections that a process opens to an address.
type link struct{ from, to string }

// anyProcess as link.from matches all processes.
const anyProcess = ""

// links applies the faults of a test to the simulated network. Each process and each address is a host of its own
// there. So a test can break a node's Raft port and not its gRPC port, or the calls to a participant and not its
// inquiries.
type links struct {
	*simnet.Network

	mu        sync.Mutex // guards the fields below
	addresses int
	processes map[string]bool
	modes     map[link]linkMode
}

func newLinks() *links {
	return &links{
		Network:   simnet.New(rand.New(rand.NewPCG(seed.Value, 0)), latency),
		processes: map[string]bool{},
		modes:     map[link]linkMode{},
	}
}

// newAddress returns an address where nothing listens yet.
func (l *links) newAddress() string {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.addresses++
	return fmt.Sprintf("10.0.0.%d:7001", l.addresses)
}

// dialer returns the dial function of a process.
func (l *links) dialer(process string) func(context.Context, string) (net.Conn, error) {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.processes[process] = true
	for faulty := range l.modes {
		l.apply(process, faulty.to)
	}
	return l.Dialer(process)
}

// dialDirectly opens a connection of the test itself, which no fault affects.
func (l *links) dialDirectly(ctx context.Context, address string) (net.Conn, error) {
	return l.Dialer("test")(ctx, address)
}

// set changes the mode of existing and new connections from a process to an address.
func (l *links) set(from, to string, mode linkMode) {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.modes[link{from, to}] = mode
	for process := range l.processes {
		l.apply(process, to)
	}
}

// apply gives one link its mode. The caller must hold l.mu.
func (l *links) apply(process, address string) {
	host, _, _ := net.SplitHostPort(address)
	switch max(l.modes[link{process, address}], l.modes[link{anyProcess, address}]) {
	case pass:
		l.Heal(process, host)
	case blackhole:
		l.Cut(process, host)
		l.Cut(host, process)
	case refuse:
		l.Refuse(process, host)
	}
}
