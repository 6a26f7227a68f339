package databases

import (
	"context"
	"net"
	"regexp"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
)

// The states of a link.
const (
	linkUp            = iota
	linkBlackHole     // connections stay open, and no data passes
	linkReset         // a connection is closed as soon as it carries data
	linkUpUntilCommit // becomes linkBlackHole at the next COMMIT, which the server does not receive
)

// commitStatement matches the end of that message in the protocols of PostgreSQL and MariaDB.
var commitStatement = regexp.MustCompile(`commit\x00$|\x03COMMIT$`)

// link is the network between one node and one database server: a TCP proxy that a test can break or slow down.
type link struct {
	net.Listener
	state atomic.Int32

	connectTime, roundTrip atomic.Int64 // time.Durations
	refuses                atomic.Bool  // new connections
	// moves counts how often the address has moved. Earlier connections stay open, and silent.
	moves atomic.Int64

	accepted atomic.Int64 // connections so far
	open     atomic.Int64 // connections
	requests atomic.Int64 // packets to the server, each of which has at least one statement or a part of a login
}

func newLink(t testing.TB, server string) *link {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	l := &link{Listener: listener}
	t.Cleanup(func() {
		l.state.Store(linkReset)
		_ = l.Close()
	})

	go func() {
		for {
			in, err := l.Accept()
			if err != nil {
				return
			}
			l.accepted.Add(1)
			go l.serve(in, server)
		}
	}()
	return l
}

func (l *link) serve(in net.Conn, server string) {
	if l.refuses.Load() {
		_ = in.Close()
		return
	}

	time.Sleep(time.Duration(l.connectTime.Load() + l.roundTrip.Load())) // paces the connection; TCP's handshake is one round trip
	out, err := net.Dial("tcp", server)
	if err != nil {
		_ = in.Close()
		return
	}

	l.open.Add(1)
	defer l.open.Add(-1)
	go l.forward(out, in, new(atomic.Int64))
	l.forward(in, out, &l.requests)
}

func (l *link) forward(from, to net.Conn, packets *atomic.Int64) {
	defer to.Close()
	moves := l.moves.Load()
	isSilent := func() bool {
		state := l.state.Load()
		return state == linkBlackHole || state != linkReset && l.moves.Load() != moves
	}

	for buffer := make([]byte, 32<<10); ; {
		n, err := from.Read(buffer)
		if commitStatement.Match(buffer[:n]) {
			l.state.CompareAndSwap(linkUpUntilCommit, linkBlackHole)
		}

		// A black hole also swallows the end of a connection.
		_ = localcluster.Poll(context.Background(), func() bool { return !isSilent() })
		if err != nil || l.state.Load() == linkReset {
			return
		}
		packets.Add(1)
		time.Sleep(time.Duration(l.roundTrip.Load() / 2)) // paces the packet
		if _, err := to.Write(buffer[:n]); err != nil {
			return
		}
	}
}
