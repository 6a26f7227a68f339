package limit

import (
	"hash/crc32"
	"net"
	"time"
)

const (
	// An address has handshakeSlots at a port. A handshake that the client abandons keeps its slot for slotTime,
	// which allows 40 of them per second.
	handshakeSlots = 10
	slotTime       = 250 * time.Millisecond
	// maxSlotWait is below the handshake timeouts, so that a client at an attacker's address still connects.
	maxSlotWait = 3 * time.Second
	// Addresses are hashed to addressBuckets sets of slots, so that a port needs no state per address.
	addressBuckets = 256
)

// AdmitHandshake waits until the server may answer the ClientHello of c. The answer costs a key exchange and a
// signature, while the client can replay its message at no cost. Call completed when the client has done its part.
// The error is net.ErrClosed if c is closed or evicted meanwhile.
func (c *Conn) AdmitHandshake() (completed func(), err error) {
	slots := c.port.handshakes[crc32.ChecksumIEEE([]byte(hostOf(c)))%addressBuckets]
	select {
	case slots <- struct{}{}:
		return releaseWithin(slotTime, func() { <-slots }), nil
	case <-time.After(maxSlotWait):
		return func() {}, nil
	case <-c.closed:
		return nil, net.ErrClosed
	}
}
