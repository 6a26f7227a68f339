package databases

import (
	"context"
	"net"
	"regexp"
	"sync/atomic"
	"testing"

	"github.com/concordat-tx/concordat/cmd/concordat/local"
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

// link is the network between one node and one database server: a TCP proxy that a test can break.
type link struct {
	net.Listener
	state atomic.Int32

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
			out, err := net.Dial("tcp", server)
			if err != nil {
				_ = in.Close()
				continue
			}
			l.open.Add(1)
			go func() {
				defer l.open.Add(-1)
				l.forward(in, out, &l.requests)
			}()
			go l.forward(out, in, new(atomic.Int64))
		}
	}()
	return l
}

func (l *link) forward(from, to net.Conn, packets *atomic.Int64) {
	defer to.Close()
	for buffer := make([]byte, 32<<10); ; {
		n, err := from.Read(buffer)
		if commitStatement.Match(buffer[:n]) {
			l.state.CompareAndSwap(linkUpUntilCommit, linkBlackHole)
		}

		// A black hole also swallows the end of a connection.
		_ = local.Poll(context.Background(), func() bool { return l.state.Load() != linkBlackHole })
		if err != nil || l.state.Load() == linkReset {
			return
		}
		packets.Add(1)
		if _, err := to.Write(buffer[:n]); err != nil {
			return
		}
	}
}
