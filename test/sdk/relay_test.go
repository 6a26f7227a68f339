package sdk

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"sync/atomic"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// relay returns a port that leads to another one, until cutOff closes it and all its connections.
func relay(c *C, target int) (port int, cutOff func()) {
	return lossyRelay(c, target, func([]byte) bool { return false })
}

// lossyRelay is a relay that asks about all that a client sends. If losesAnswer is true, the server still gets the
// request, but the connection closes in place of the answer. losesAnswer may also overwrite bytes of the request.
func lossyRelay(c *C, target int, losesAnswer func(request []byte) bool) (port int, cutOff func()) {
	return switchingRelay(c, func() int { return target }, losesAnswer)
}

// switchingRelay is a lossyRelay that asks for the target of each new connection.
func switchingRelay(c *C, target func() int, losesAnswer func(request []byte) bool) (port int, cutOff func()) {
	// The port stays reserved after cutOff. If an HTTP server took it, a MySQL client would wait forever for its greeting.
	port = FreePort(c)
	l, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port))
	c.Must(err)
	ctx, cancel := context.WithCancel(context.Background())
	cutOff = func() { l.Close(); cancel() }
	c.Cleanup(cutOff)

	pipe := func(to, from net.Conn, inspect OnWrite) {
		context.AfterFunc(ctx, func() { to.Close() })
		_, _ = io.Copy(to, io.TeeReader(from, inspect))
		to.Close()
	}
	go func() {
		for {
			client, err := l.Accept()
			if err != nil {
				return
			}
			server, err := net.Dial("tcp", fmt.Sprint("127.0.0.1:", target()))
			if err != nil {
				client.Close()
				continue
			}

			var lost atomic.Bool
			go pipe(server, client, func(request []byte) { lost.CompareAndSwap(false, losesAnswer(request)) })
			go pipe(client, server, func([]byte) {
				if lost.Load() {
					client.Close()
				}
			})
		}
	}()
	return port, cutOff
}

// losesNextCommit returns pools in which "b" passes a relay. After the step arm, that loses the answer to the next commit.
func losesNextCommit(c *C) (pools Pools, arm Step) {
	var armed atomic.Bool
	pools = c.Pools
	pools.B.Port, _ = lossyRelay(c, pools.B.Port, func(request []byte) bool {
		return bytes.Contains(request, []byte("COMMIT")) && armed.Swap(false)
	})
	return pools, c.Then(func() { armed.Store(true) })
}

// misspelling returns pools in which "b" passes a relay. That changes the word of the latest call to misspell in all
// statements, and counts them. The empty word changes nothing.
func misspelling(c *C) (pools Pools, misspell func(word string) (count *atomic.Int64)) {
	type target struct {
		word  []byte
		count atomic.Int64
	}
	var current atomic.Pointer[target]
	misspell = func(word string) *atomic.Int64 {
		t := &target{word: []byte(word)}
		current.Store(t)
		return &t.count
	}
	misspell("")

	pools = c.Pools
	pools.B.Port, _ = lossyRelay(c, pools.B.Port, func(request []byte) bool {
		if t := current.Load(); len(t.word) > 0 && bytes.Contains(request, t.word) {
			copy(request, bytes.ReplaceAll(request, t.word, bytes.Repeat([]byte("x"), len(t.word))))
			t.count.Add(1)
		}
		return false
	})
	return pools, misspell
}

// deadReplica is a URL at which every connection is refused.
const deadReplica = "http://127.0.0.1:2"
