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

// originDelay is when a relay looks for the origin of a connection at the latest. It cannot once the origin has closed it.
const originDelay = 200 * time.Millisecond

// relays are TCP proxies in front of the children. While a child is cut off, its traffic stalls and no
// connection is refused or closed, as if a cable were unplugged. Healing closes the stalled connections.
type relays struct {
	// origin returns the name of the child that opened an accepted connection, or "".
	origin func(net.Conn) string
	// planned is closed once all children are known and origin is safe to call.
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

// listen starts a relay to target, an address of child, and returns the relay's address.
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
			inbound, err := l.Accept()
			if errors.Is(err, net.ErrClosed) {
				return
			}
			if err != nil { // for example, out of file descriptors
				time.Sleep(10 * time.Millisecond)
				continue
			}
			r.running.Go(func() { r.forward(inbound, child, target) })
		}
	})
	return l.Addr().String(), nil
}

// forward copies data in both directions until either side closes.
func (r *relays) forward(inbound net.Conn, child, target string) {
	defer inbound.Close()
	// Finding the origin takes milliseconds, which would slow every failover. Data waits for it only during a cut.
	origin := sync.OnceValue(func() string { return r.origin(inbound) })
	stalled := func() bool { return r.anyCut() && r.waitHealed(origin(), child) }
	if stalled() {
		return
	}
	outbound, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	defer outbound.Close()
	if !r.add(inbound, outbound) {
		return
	}
	defer r.remove(inbound, outbound)
	defer time.AfterFunc(originDelay, func() { origin() }).Stop()
	copyTo := func(to, source net.Conn) {
		defer inbound.Close()
		defer outbound.Close()
		buffer := make([]byte, 32<<10)
		for {
			n, err := source.Read(buffer)
			if stalled() {
				return
			}
			if _, writeErr := to.Write(buffer[:n]); err != nil || writeErr != nil {
				return
			}
		}
	}
	var both sync.WaitGroup
	both.Go(func() { copyTo(outbound, inbound) })
	both.Go(func() { copyTo(inbound, outbound) })
	both.Wait()
}

// add registers connections for close. It returns false if the relays are already closed.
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

func (r *relays) anyCut() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.cuts) > 0
}

// waitHealed blocks while any of the children is cut off, and reports whether it blocked.
func (r *relays) waitHealed(children ...string) (blocked bool) {
	for _, child := range children {
		r.mu.Lock()
		healed := r.cuts[child]
		r.mu.Unlock()
		if healed != nil {
			<-healed
			blocked = true
		}
	}
	return blocked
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

// close closes all listeners and connections and waits for their goroutines.
func (r *relays) close() error {
	r.mu.Lock()
	r.closed = true
	var errs []error
	for _, l := range r.listeners {
		errs = append(errs, l.Close())
	}
	for c := range r.conns {
		_ = c.Close() // it may be closed already
	}
	for _, healed := range r.cuts {
		close(healed)
	}
	r.cuts = nil
	r.mu.Unlock()
	r.running.Wait()
	return errors.Join(errs...)
}

// originPID returns the process among pids that opened the accepted local IPv4 connection c, or 0. It searches
// their file descriptors in /proc for the socket's inode, so it works only on Linux.
func originPID(c net.Conn, pids []int) int {
	inode := socketInode(c)
	if inode == "" {
		return 0
	}
	socket := "socket:[" + inode + "]"
	for _, pid := range pids {
		dir := fmt.Sprintf("/proc/%d/fd", pid)
		entries, _ := os.ReadDir(dir) // empty if the process has exited
		for _, e := range entries {
			if link, err := os.Readlink(dir + "/" + e.Name()); err == nil && link == socket {
				return pid
			}
		}
	}
	return 0
}

// socketInode returns the inode of the peer socket of an accepted connection, or "". It matches both addresses,
// because several connections can share either one.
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

// kernelAddress formats a as in /proc/net/tcp on a little-endian machine. It returns "" unless a is IPv4.
func kernelAddress(a net.Addr) string {
	tcp, ok := a.(*net.TCPAddr)
	if !ok || tcp.IP.To4() == nil {
		return ""
	}
	ip := tcp.IP.To4()
	return fmt.Sprintf("%02X%02X%02X%02X:%04X", ip[3], ip[2], ip[1], ip[0], tcp.Port)
}
