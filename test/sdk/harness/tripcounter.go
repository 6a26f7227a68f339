package harness

import (
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"
)

// A tripCounter is a TCP proxy that counts how often a client sends after it has received.
type TripCounter struct {
	Port  int
	Trips atomic.Int64
}

// Counted returns a pool that connects through a proxy, and a function that returns its round trips so far.
func (p Pool) Counted(t testing.TB) (Pool, func() int64) {
	counter := CountTrips(t, p.Port)
	p.Port = counter.Port
	return p, counter.Trips.Load
}

// CountTrips forwards to a port until the test ends. Its clients must have ended by then.
func CountTrips(t testing.TB, serverPort int) *TripCounter {
	counter := new(TripCounter)
	counter.Port = accept(t, func(client net.Conn) {
		var awaitsAnswer atomic.Bool
		onRequest := OnWrite(func([]byte) {
			if !awaitsAnswer.Swap(true) {
				counter.Trips.Add(1)
			}
		})
		forward(client, serverPort, onRequest, OnWrite(func([]byte) { awaitsAnswer.Store(false) }))
	})
	return counter
}

// accept serves the connections to a new port until the test ends.
func accept(t testing.TB, serve func(client net.Conn)) (port int) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)

	var connections sync.WaitGroup
	t.Cleanup(func() { _ = listener.Close(); connections.Wait() })
	connections.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			connections.Go(func() { serve(client) })
		}
	})
	return listener.Addr().(*net.TCPAddr).Port
}

// forward connects a client to a server. It copies what each has sent before it passes that on.
func forward(client net.Conn, serverPort int, requests, responses io.Writer) {
	defer client.Close()
	server, err := net.Dial("tcp", fmt.Sprint("127.0.0.1:", serverPort))
	if err != nil {
		return
	}
	defer server.Close()

	go func() {
		defer client.Close()
		_, _ = io.Copy(client, io.TeeReader(server, responses))
	}()
	_, _ = io.Copy(server, io.TeeReader(client, requests))
}

// OnWrite is a writer that only tells what it was given.
type OnWrite func([]byte)

func (f OnWrite) Write(p []byte) (int, error) {
	f(p)
	return len(p), nil
}
