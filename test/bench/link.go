package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/procfs"
)

// link is the network between the processes of an isolated experiment. At first it is the plain loopback interface.
type link struct {
	*bench
	echo      func(n int) time.Duration
	roundTrip time.Duration // 0 while packets bypass the device that delays them

	delay  atomic.Int64            // of each packet, in nanoseconds
	exempt atomic.Pointer[[]ports] // from that delay
}

// ports are those of a TCP packet.
type ports struct{ from, to uint16 }

func (b *bench) newLink(ctx context.Context) *link {
	l := &link{bench: b}
	l.exempt.Store(new([]ports))
	startDelayDevice(ctx, l.delayOf)
	l.echo = b.startEcho()
	return l
}

// delayOf returns how long an IPv4 packet travels.
func (l *link) delayOf(packet []byte) time.Duration {
	if tcp := packet[4*int(packet[0]&0xf):]; len(tcp) >= 4 {
		if slices.Contains(*l.exempt.Load(), ports{uint16(tcp[0])<<8 | uint16(tcp[1]), uint16(tcp[2])<<8 | uint16(tcp[3])}) {
			return 0
		}
	}
	return time.Duration(l.delay.Load())
}

// setRoundTrip makes a round trip take the wanted time, and records how long one then takes. The connections that each
// of the nodes now has to itself get no delay, as on a machine of its own. With 0, the link costs no processor time either.
func (l *link) setRoundTrip(ctx context.Context, wanted time.Duration, nodes []int) {
	if (wanted > 0) != (l.roundTrip > 0) {
		routeThroughDelayDevice(ctx, wanted > 0)
	}
	if l.roundTrip = wanted; wanted == 0 {
		return
	}

	l.exempt.Store(new(ownConnections(nodes)))

	// The kernel and the processes need a part of that time. A stall of the machine spoils a correction, so check each one.
	const tolerance = 0.03
	l.delay.Store(int64(wanted) / 2)
	until(ctx, fmt.Sprint("a round trip takes ", wanted), func(context.Context) (bool, error) {
		measured := l.echo(25)
		if (measured - wanted).Abs().Seconds() <= tolerance*wanted.Seconds() {
			l.add("echo", wanted.String(), roundTripTime, milliseconds(measured))
			return true, nil
		}

		l.delay.Store(max(0, l.delay.Load()+int64(wanted-measured)/2))
		return false, fmt.Errorf("it takes %s", measured)
	})
}

// measuredRoundTrips is a paragraph with what setRoundTrip has recorded.
func (r *results) measuredRoundTrips() string {
	measured := func(i int) string { return spread(r.values("echo", roundTrips[i].String(), roundTripTime)) }
	return fmt.Sprintf("\nThe measured round trips were %s ms and %s ms.\n", measured(0), measured(1))
}

// ownConnections returns both directions of each connection over IPv4 whose two ends are in one of the processes.
func ownConnections(pids []int) (own []ports) {
	//lint:ignore SA1019 Netlink would be faster, but needs another library.
	sockets := must(must(procfs.NewDefaultFS()).NetTCP())
	for _, pid := range pids {
		files := must(must(procfs.NewProc(pid)).FileDescriptorTargets())
		var ends []ports
		for _, s := range sockets {
			if slices.Contains(files, fmt.Sprintf("socket:[%d]", s.Inode)) {
				ends = append(ends, ports{uint16(s.LocalPort), uint16(s.RemPort)})
			}
		}

		for _, end := range ends {
			if slices.Contains(ends, ports{end.to, end.from}) {
				own = append(own, end)
			}
		}
	}
	return own
}

// startEcho returns a function that measures the median of n round trips over TCP.
func (b *bench) startEcho() func(n int) time.Duration {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	client := must(net.Dial("tcp", listener.Addr().String()))
	server := must(listener.Accept())
	b.atEnd(client.Close)
	go func() { _, _ = io.Copy(server, server) }()
	return func(n int) time.Duration {
		var times []float64
		for message := []byte{0}; len(times) < n; {
			start := time.Now()
			must(client.Write(message))
			must(client.Read(message))
			times = append(times, float64(time.Since(start)))
		}
		return time.Duration(median(times))
	}
}
