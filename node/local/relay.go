package local

import (
	"bufio"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"sync"
	"time"
)

// relays forward connections to the children's addresses and can cut a child off. Then
// data from it and to it are held; nothing is refused or closed, as if a cable was pulled.
// When the cut is healed, connections with held data end and the peers connect again.
type relays struct {
	// origin names the child at the other end of an accepted connection, "" if it is none.
	origin func(net.Conn) string
	// planned is closed when all children are known, which origin reads.
	planned chan struct{}
	running sync.WaitGroup

	mu        sync.Mutex // guards what follows
	listeners []net.Listener
	conns     map[net.Conn]bool
	cuts      map[string]chan struct{} // by child; closed when the cut is healed
	closed    bool
}

func newRelays(origin func(net.Conn) string) *relays {
	return &relays{origin: origin, planned: make(chan struct{}), conns: map[net.Conn]bool{}, cuts: map[string]chan struct{}{}}
}

// listen forwards connections to one address of a child, and returns where it listens.
func (r *relays) listen(child, target string) (string, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	r.mu.Lock()
	r.listeners = append(r.listeners, l)
	r.mu.Unlock()
	r.running.Go(func() {
		<-r.planned
		for {
			near, err := l.Accept()
			if errors.Is(err, net.ErrClosed) {
				return
			}
			if err != nil { // no file descriptor is free, perhaps
				time.Sleep(10 * time.Millisecond)
				continue
			}
			r.running.Go(func() { r.forward(near, child, target) })
		}
	})
	return l.Addr().String(), nil
}

// forward copies both directions of a connection until one ends.
func (r *relays) forward(near net.Conn, child, target string) {
	defer near.Close()
	from := r.origin(near)
	if r.waitHealed(from, child) {
		return
	}
	far, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	defer far.Close()
	if !r.add(near, far) {
		return
	}
	defer r.remove(near, far)
	copyTo := func(to, source net.Conn) {
		defer near.Close()
		defer far.Close()
		buffer := make([]byte, 32<<10)
		for {
			n, err := source.Read(buffer)
			if r.waitHealed(from, child) {
				return
			}
			if _, writeErr := to.Write(buffer[:n]); err != nil || writeErr != nil {
				return
			}
		}
	}
	var both sync.WaitGroup
	both.Go(func() { copyTo(far, near) })
	both.Go(func() { copyTo(near, far) })
	both.Wait()
}

// add remembers connections for close. It reports false after close.
func (r *relays) add(conns ...net.Conn) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, c := range conns {
		r.conns[c] = true
	}
	return !r.closed
}

func (r *relays) remove(conns ...net.Conn) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, c := range conns {
		delete(r.conns, c)
	}
}

// waitHealed waits while one of the children is cut off, and reports whether one was.
func (r *relays) waitHealed(children ...string) (was bool) {
	for _, child := range children {
		r.mu.Lock()
		healed := r.cuts[child]
		r.mu.Unlock()
		if healed != nil {
			<-healed
			was = true
		}
	}
	return was
}

func (r *relays) cut(child string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.cuts[child] == nil {
		r.cuts[child] = make(chan struct{})
	}
}

func (r *relays) heal(child string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if healed := r.cuts[child]; healed != nil {
		close(healed)
		delete(r.cuts, child)
	}
}

// close ends every connection and waits for the goroutines.
func (r *relays) close() error {
	r.mu.Lock()
	r.closed = true
	var errs []error
	for _, l := range r.listeners {
		errs = append(errs, l.Close())
	}
	for c := range r.conns {
		_ = c.Close() // it may have ended
	}
	for _, healed := range r.cuts {
		close(healed)
	}
	r.cuts = nil
	r.mu.Unlock()
	r.running.Wait()
	return errors.Join(errs...)
}

// originPID finds the process among pids that has the other end of an accepted
// IPv4 connection on this machine, 0 if none has: the kernel's table of sockets
// gives the inode, the processes' descriptors its owner. Only Linux has them.
func originPID(c net.Conn, pids []int) int {
	inode := socketInode(c)
	if inode == "" {
		return 0
	}
	socket := "socket:[" + inode + "]"
	for _, pid := range pids {
		dir := fmt.Sprintf("/proc/%d/fd", pid)
		entries, err := os.ReadDir(dir)
		if err != nil {
			continue // it has ended
		}
		for _, e := range entries {
			if link, err := os.Readlink(dir + "/" + e.Name()); err == nil && link == socket {
				return pid
			}
		}
	}
	return 0
}

// socketInode looks up the socket at the other end of an accepted connection,
// by both addresses: one alone may belong to other connections as well.
func socketInode(c net.Conn) string {
	local, remote := kernelAddress(c.RemoteAddr()), kernelAddress(c.LocalAddr())
	if local == "" || remote == "" {
		return ""
	}
	file, err := os.Open("/proc/net/tcp")
	if err != nil {
		return ""
	}
	defer file.Close()
	for lines := bufio.NewScanner(file); lines.Scan(); {
		fields := strings.Fields(lines.Text())
		if len(fields) > 9 && fields[1] == local && fields[2] == remote {
			return fields[9]
		}
	}
	return ""
}

// kernelAddress is an IPv4 address as the kernel prints it, as one number in
// the machine's byte order; empty if it is none.
func kernelAddress(a net.Addr) string {
	tcp, ok := a.(*net.TCPAddr)
	if !ok || tcp.IP.To4() == nil {
		return ""
	}
	ip := tcp.IP.To4()
	return fmt.Sprintf("%02X%02X%02X%02X:%04X", ip[3], ip[2], ip[1], ip[0], tcp.Port)
}
