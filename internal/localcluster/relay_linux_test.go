package localcluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"syscall"
	"testing"
)

// The kernel reuses a local port for connections to different addresses. They must not be confused.
func TestOriginOfASharedPort(t *testing.T) {
	shared := net.Dialer{
		LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)},
		Control: func(_, _ string, c syscall.RawConn) (err error) {
			e := c.Control(func(fd uintptr) { err = syscall.SetsockoptInt(int(fd), syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1) })
			return errors.Join(e, err)
		},
	}
	accepts := map[string]net.Conn{} // by the inode of the other end
	for range 2 {
		l, err := net.Listen("tcp4", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		dialed, err := shared.DialContext(context.Background(), "tcp4", l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer dialed.Close()
		shared.LocalAddr = dialed.LocalAddr()
		accepted, err := l.Accept()
		if err != nil {
			t.Fatal(err)
		}
		defer accepted.Close()
		accepts[inodeOf(t, dialed)] = accepted
	}
	if len(accepts) != 2 {
		t.Fatalf("got %d sockets, want 2", len(accepts))
	}
	for want, accepted := range accepts {
		if got := socketInode(accepted); got != want {
			t.Errorf("the other end of %s is socket %s, want %s", accepted.LocalAddr(), got, want)
		}
		if inode := socketInode(accepted); !hasSocket(os.Getpid(), inode) || hasSocket(os.Getppid(), inode) {
			t.Errorf("socket %s must belong to this process only", inode)
		}
	}
}

// inodeOf returns the inode of c's socket.
func inodeOf(t *testing.T, c net.Conn) (inode string) {
	t.Helper()
	raw, err := c.(*net.TCPConn).SyscallConn()
	if err != nil {
		t.Fatal(err)
	}
	err = raw.Control(func(fd uintptr) {
		var st syscall.Stat_t
		if err := syscall.Fstat(int(fd), &st); err != nil {
			t.Error(err)
		}
		inode = fmt.Sprint(st.Ino)
	})
	if err != nil {
		t.Fatal(err)
	}
	return inode
}
