package simnet

import (
	"bytes"
	"io"
	"net"
	"os"
	"syscall"
	"time"
)

// conn is one end of a connection. What is written to it arrives at its peer
// after the link's delay, in order.
type conn struct {
	net      *Network
	from, to string
	peer     *conn
	accepted bool          // the peer has dialed
	wake     chan struct{} // capacity 1
	timer    *time.Timer   // of Read

	// net.mu guards the fields below.
	lost     bool    // data was dropped
	queue    []chunk // inbound data
	finished bool    // the peer has closed: EOF follows the queue
	err      error   // this end is closed or was reset
	deadline time.Time
	ackTimer *time.Timer // fires after userTimeout
}

type chunk struct {
	at   time.Time // when it arrives, unless an earlier chunk arrives later
	data []byte
}

func (c *conn) notify() {
	select {
	case c.wake <- struct{}{}:
	default:
	}
}

// end closes this end with err. The caller must hold net.mu.
func (c *conn) end(err error) {
	if c.err == nil {
		c.err = err
	}
	if c.ackTimer != nil {
		c.ackTimer.Stop()
	}
	delete(c.net.conns, c)
	c.notify()
}

// Read must not be called concurrently.
func (c *conn) Read(b []byte) (int, error) {
	for {
		n, wait, err := c.receive(b)
		if n > 0 || err != nil {
			return n, err
		}
		c.timer.Reset(wait)
		select {
		case <-c.wake:
		case <-c.timer.C:
		}
	}
}

// receive reads data that has arrived, or returns the maximum time to wait before retrying.
func (c *conn) receive(b []byte) (n int, wait time.Duration, err error) {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	wait = time.Hour
	if !c.deadline.IsZero() {
		wait = time.Until(c.deadline)
	}
	switch {
	case c.err != nil:
		return 0, 0, c.err
	case wait <= 0:
		return 0, 0, os.ErrDeadlineExceeded
	case c.net.frozen[c.from]:
	case len(c.queue) > 0:
		first := &c.queue[0]
		if until := time.Until(first.at); until > 0 {
			return 0, min(wait, until), nil
		}
		n = copy(b, first.data)
		if first.data = first.data[n:]; len(first.data) == 0 {
			c.queue = c.queue[1:]
		}
	case c.finished:
		return 0, 0, io.EOF
	}
	return n, wait, nil
}

// Write never blocks: the peer's queue is unbounded.
func (c *conn) Write(b []byte) (int, error) {
	n := c.net
	n.mu.Lock()
	defer n.mu.Unlock()
	if c.err != nil {
		return 0, c.err
	}
	if n.cuts[link{c.from, c.to}] && !n.frozen[c.from] {
		c.lost = true
		c.peer.lost = true
		n.dropped.Add(1)
	}
	if (c.lost || !n.connected(c.from, c.to)) && c.ackTimer == nil { // the data will not be acknowledged
		c.ackTimer = time.AfterFunc(userTimeout, c.onAckTimeout)
	}
	if c.lost {
		return len(b), nil
	}
	c.peer.queue = append(c.peer.queue, chunk{time.Now().Add(n.delay(c.from, c.to)), bytes.Clone(b)})
	c.peer.notify()
	return len(b), nil
}

// onAckTimeout closes this end if data was lost or the link is still down.
func (c *conn) onAckTimeout() {
	c.net.withLock(func() {
		if c.ackTimer = nil; c.lost || !c.net.connected(c.from, c.to) {
			c.end(syscall.ETIMEDOUT)
		}
	})
}

// Close sends EOF to the peer unless the link is down.
func (c *conn) Close() error {
	c.net.withLock(func() {
		switch {
		case c.err != nil:
			return
		case c.lost || c.net.cuts[link{c.from, c.to}] || c.net.frozen[c.from]:
			c.lost = true
			c.peer.lost = true
		default:
			c.peer.finished = true
			c.peer.notify()
		}
		c.end(net.ErrClosed)
	})
	return nil
}

func (c *conn) LocalAddr() net.Addr  { return address(c.from) }
func (c *conn) RemoteAddr() net.Addr { return address(c.to) }

func (c *conn) SetDeadline(t time.Time) error { return c.SetReadDeadline(t) }

func (c *conn) SetReadDeadline(t time.Time) error {
	c.net.withLock(func() { c.deadline = t })
	c.notify()
	return nil
}

// SetWriteDeadline does nothing: writes do not block.
func (c *conn) SetWriteDeadline(time.Time) error { return nil }
