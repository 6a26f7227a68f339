package localcluster

import (
	"context"
	"encoding/binary"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
)

// CanCutOff says whether Relays work on this system.
const CanCutOff = runtime.GOOS == "linux"

// originDelay is the longest that a relay waits before it looks up which process opened a connection. The lookup is
// impossible once that process has closed it.
const originDelay = 200 * time.Millisecond

// Relays are TCP proxies in front of the children. While a child is cut off, its traffic stalls and no
// connection is refused or closed, as if a cable were unplugged. Healing closes the stalled connections.
type Relays struct {
	pids func() map[string]int
	// The end of ctx closes all listeners and connections, and heals all cuts.
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup
	cuts    sync.Map // from the name of a child that is cut off to a chan struct{} that Heal closes
}

// NewRelays returns relays whose method Listen is a Config.Proxy. pids returns the current process id of each child by
// its name, so that a cut also stops the connections that the child has opened.
func NewRelays(pids func() map[string]int) *Relays {
	r := &Relays{pids: pids}
	r.ctx, r.cancel = context.WithCancel(context.Background())
	return r
}

// Close closes all listeners and connections.
func (r *Relays) Close() {
	r.cancel()
	r.running.Wait()
}

// Cut stalls the traffic from and to a child.
func (r *Relays) Cut(child string) { r.cuts.LoadOrStore(child, make(chan struct{})) }

// Heal ends the cut of a child, if there is one.
func (r *Relays) Heal(child string) {
	if healed, ok := r.cuts.LoadAndDelete(child); ok {
		close(healed.(chan struct{}))
	}
}

// HealAll ends all cuts.
func (r *Relays) HealAll() {
	for child := range r.cuts.Range {
		r.Heal(child.(string))
	}
}

// Listen starts a relay to target, an address of child, and returns the relay's address.
func (r *Relays) Listen(child, target string) (string, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	context.AfterFunc(r.ctx, func() { _ = l.Close() })
	r.running.Go(func() {
		for r.ctx.Err() == nil {
			if inbound, err := l.Accept(); err == nil {
				r.running.Go(func() { r.forward(inbound, child, target) })
			} else { // for example, out of file descriptors
				_ = retry.Sleep(r.ctx, 10*time.Millisecond)
			}
		}
	})
	return l.Addr().String(), nil
}

// forward copies data in both directions until either side closes.
func (r *Relays) forward(inbound net.Conn, child, target string) {
	defer inbound.Close()
	// Finding the origin takes milliseconds, which would slow every failover. Data waits for it only during a cut.
	origin := sync.OnceValue(func() string { return r.origin(inbound) })
	stalled := func() (blocked bool) {
		for name, healed := range r.cuts.Range {
			if name == child || name == origin() {
				blocked = true
				select {
				case <-healed.(chan struct{}):
				case <-r.ctx.Done():
				}
			}
		}
		return blocked
	}
	if stalled() {
		return
	}
	outbound, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	closeBoth := func() {
		_ = inbound.Close()
		_ = outbound.Close()
	}
	defer context.AfterFunc(r.ctx, closeBoth)()
	defer time.AfterFunc(originDelay, func() { origin() }).Stop()
	copyTo := func(to, source net.Conn) {
		defer closeBoth()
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
	r.running.Go(func() { copyTo(outbound, inbound) })
	copyTo(inbound, outbound)
}

// origin returns the name of the child that opened an accepted connection, or "" if none did.
func (r *Relays) origin(conn net.Conn) string {
	pids := r.pids()
	inode := socketInode(conn)
	for child, pid := range pids {
		if hasSocket(pid, inode) {
			return child
		}
	}
	return ""
}

// hasSocket reports whether a process has the socket with the given inode open.
func hasSocket(pid int, inode string) bool {
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid)) // empty if the process has exited
	return slices.ContainsFunc(files, func(file string) bool {
		link, err := os.Readlink(file)
		return err == nil && link == "socket:["+inode+"]"
	})
}

// socketInode returns the inode of the peer socket of an accepted connection, or "". It matches both addresses,
// because several connections can share either one.
func socketInode(c net.Conn) string {
	local, remote := kernelAddress(c.RemoteAddr()), kernelAddress(c.LocalAddr())
	table, _ := os.ReadFile("/proc/net/tcp") // empty on other systems
	for line := range strings.Lines(string(table)) {
		fields := strings.Fields(line)
		if len(fields) > 9 && fields[1] == local && fields[2] == remote {
			return fields[9]
		}
	}
	return ""
}

// kernelAddress formats a TCP address over IPv4 as in /proc/net/tcp on a little-endian machine.
func kernelAddress(a net.Addr) string {
	tcp := a.(*net.TCPAddr)
	return fmt.Sprintf("%08X:%04X", binary.LittleEndian.Uint32(tcp.IP.To4()), tcp.Port)
}
