package limit

import (
	"container/list"
	"hash/crc32"
	"net"
	"sync"
	"time"
)

const (
	// An address has handshakeSlots at a port. A handshake that the client abandons keeps its slot for slotTime,
	// which allows 40 of them per second.
	handshakeSlots = 10
	slotTime       = 250 * time.Millisecond
	// maxSlotWait is below the server's handshake timeouts, so that a patient client at an attacker's address still connects.
	maxSlotWait = 3 * time.Second
	// Addresses are hashed to addressBuckets sets of slots, so that a port needs no state per address.
	addressBuckets = 256
)

// AdmitHandshake waits until the server may answer the ClientHello of c. The answer costs a key exchange and a
// signature, while the client can replay its message at no cost. Call completed when the client has done its part.
// The error is net.ErrClosed if c is closed or evicted meanwhile.
func (c *Conn) AdmitHandshake() (completed func(), err error) {
	slots := &c.port.handshakes[crc32.ChecksumIEEE([]byte(hostOf(c)))%addressBuckets]
	granted, leave := slots.request()
	select {
	case <-granted:
		return releaseWithin(slotTime, leave), nil
	case <-time.After(maxSlotWait):
		leave()
		return func() {}, nil
	case <-c.closed:
		leave()
		return nil, net.ErrClosed
	}
}

// slotStack grants handshakeSlots in last-in, first-out order. After a burst of connections, the clients that have waited
// longest are about to give up. Serving them first would waste every slot, and their retries would keep the queue long.
type slotStack struct {
	mu      sync.Mutex
	used    int
	waiting list.List // the channel of each request, newest first
}

// request asks for a slot. granted is closed when it has one. Call leave once, to free the slot or to stop waiting.
func (s *slotStack) request() (granted chan struct{}, leave func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	granted = make(chan struct{})
	place := s.waiting.PushFront(granted)
	s.grantNewest()

	return granted, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		select {
		case <-granted:
			s.used--
			s.grantNewest()
		default:
			s.waiting.Remove(place)
		}
	}
}

func (s *slotStack) grantNewest() {
	if s.used < handshakeSlots && s.waiting.Len() > 0 {
		s.used++
		close(s.waiting.Remove(s.waiting.Front()).(chan struct{}))
	}
}
