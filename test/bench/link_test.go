package main

import (
	"net"
	"os"
	"os/exec"
	"slices"
	"testing"
	"time"
)

// Only a connection with both ends in one process is its own. One that another process has opened to the same port is not.
func TestOwnConnections(t *testing.T) {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	connect := func() (*net.TCPConn, ports) {
		client := must(net.Dial("tcp", listener.Addr().String()))
		server := must(listener.Accept())
		t.Cleanup(func() { _, _ = client.Close(), server.Close() })
		return client.(*net.TCPConn), ports{uint16(client.LocalAddr().(*net.TCPAddr).Port), uint16(server.LocalAddr().(*net.TCPAddr).Port)}
	}
	_, own := connect()

	conn, foreign := connect()
	file := must(conn.File())
	other := exec.CommandContext(t.Context(), "cat")
	other.Stdin = file
	check(other.Start())
	t.Cleanup(func() { _ = other.Wait() })
	check(file.Close())
	check(conn.Close())

	found := ownConnections([]int{os.Getpid(), other.Process.Pid})
	if !slices.Contains(found, own) || !slices.Contains(found, ports{own.to, own.from}) {
		t.Errorf("%v lacks a direction of %v", found, own)
	}
	if slices.Contains(found, foreign) || slices.Contains(found, ports{foreign.to, foreign.from}) {
		t.Errorf("%v has the connection %v of two processes", found, foreign)
	}
}

func TestLinkDelaysAllButExemptPackets(t *testing.T) {
	var l link
	l.delay.Store(int64(time.Millisecond))
	l.exempt.Store(&[]ports{{0x1234, 0x5678}})
	header := append([]byte{0x45}, make([]byte, 19)...)

	if got := l.delayOf(slices.Concat(header, []byte{0x12, 0x34, 0x56, 0x78})); got != 0 {
		t.Errorf("an exempt packet takes %s", got)
	}
	if got := l.delayOf(slices.Concat(header, []byte{0x12, 0x35, 0x56, 0x78})); got != time.Millisecond {
		t.Errorf("another packet for the same port takes %s", got)
	}
}
