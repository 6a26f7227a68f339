package inprocess

import (
	"net"
	"sync"
	"testing"
)

// linkMode is how a proxy treats traffic.
type linkMode int

const (
	pass linkMode = iota
	// blackhole drops bytes but keeps connections open and accepts new ones. Connections that lost bytes are
	// reset when the mode changes.
	blackhole
	// refuse resets existing and new connections.
	refuse
)

// proxy forwards TCP connections to one target.
type proxy struct {
	target   string
	listener net.Listener
	tasks    sync.WaitGroup

	mu     sync.Mutex // guards the fields below
	mode   linkMode
	change chan struct{} // closed and replaced at every change of mode
	pairs  map[*pair]struct{}
}

// pair is an accepted connection and its connection to the target.
type pair struct {
	in, out net.Conn
	lost    bool // bytes were dropped; guarded by proxy.mu
}

func newProxy(t testing.TB, target string) *proxy {
	t.Helper()
	p := &proxy{target: target, listener: listen(t, anyPort()), change: make(chan struct{}), pairs: map[*pair]struct{}{}}
	p.tasks.Go(func() {
		for {
			in, err := p.listener.Accept()
			if err != nil {
				return
			}
			p.tasks.Go(func() { p.serve(in) })
		}
	})
	t.Cleanup(p.close)
	return p
}

func (p *proxy) address() string { return p.listener.Addr().String() }

// set changes the mode for existing and new connections.
func (p *proxy) set(mode linkMode) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.mode = mode
	for c := range p.pairs {
		if mode == refuse || c.lost && mode == pass {
			reset(c.in, c.out)
		}
	}
	close(p.change)
	p.change = make(chan struct{})
}

func (p *proxy) close() {
	_ = p.listener.Close()
	p.set(refuse)
	p.tasks.Wait()
}

// reset closes connections with a TCP RST.
func reset(conns ...net.Conn) {
	for _, c := range conns {
		_ = c.(*net.TCPConn).SetLinger(0)
		_ = c.Close()
	}
}

// current returns the mode, and a channel that is closed when it changes.
func (p *proxy) current() (linkMode, chan struct{}) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mode, p.change
}

// serve copies in both directions until one side closes. A new connection waits for a blackhole to end, like a
// TCP handshake that the kernel retries.
func (p *proxy) serve(in net.Conn) {
	mode, change := p.current()
	for ; mode == blackhole; mode, change = p.current() {
		<-change
	}
	out, err := net.Dial("tcp", p.target)
	if err != nil {
		reset(in)
		return
	}
	c := &pair{in: in, out: out}
	p.mu.Lock()
	p.pairs[c] = struct{}{}
	rejected := p.mode == refuse
	p.mu.Unlock()
	if !rejected {
		var both sync.WaitGroup
		both.Go(func() { p.copy(c, in, out) })
		both.Go(func() { p.copy(c, out, in) })
		both.Wait()
	}
	p.mu.Lock()
	delete(p.pairs, c)
	p.mu.Unlock()
	reset(in, out)
}

func (p *proxy) copy(c *pair, from, to net.Conn) {
	defer reset(from, to)
	buffer := make([]byte, 32<<10)
	for {
		n, err := from.Read(buffer)
		if err != nil {
			return
		}
		p.mu.Lock()
		c.lost = c.lost || p.mode == blackhole
		lost := c.lost
		p.mu.Unlock()
		if lost {
			continue
		}
		if _, err := to.Write(buffer[:n]); err != nil {
			return
		}
	}
}
