package main

import (
	"bytes"
	"context"
	"runtime"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/concordat-tx/concordat/test/support/skip"
)

// delayLoopback routes every packet for 127.0.0.1 in this network namespace through a TUN device, and holds it there for the
// returned number of nanoseconds, until the process ends. Unlike netem, this works with every kernel.
func delayLoopback(ctx context.Context) *atomic.Int64 {
	check(skip.NeedsProgram("ip", "iproute2"))
	tun := must(unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0))
	device := must(unix.NewIfreq("delay"))
	device.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI)
	check(unix.IoctlIfreq(tun, unix.TUNSETIFF, device))
	must(output(ctx, "/proc/sys/net/ipv4/conf", "sh", "-ec", `
		test "$(ip -o link show up)" = "" # the namespace is new
		echo 1 >delay/route_localnet; echo 1 >delay/accept_local; echo 0 >delay/rp_filter; echo 0 >all/rp_filter
		ip link set lo up; ip link set delay up mtu 65000
		ip address add `+applicationHost+`/32 dev lo # its connections then come from it too, and have no delay
		ip route add 127.0.0.1 dev delay src 127.0.0.1 table 100
		ip rule add pref 1 iif lo lookup 100; ip rule add pref 2 lookup local; ip rule del pref 0`))
	delay := new(atomic.Int64)
	go func() {
		runtime.LockOSThread() // Go's timers are too coarse
		_ = unix.Prctl(unix.PR_SET_TIMERSLACK, 1, 0, 0, 0)
		_ = unix.Setpriority(unix.PRIO_PROCESS, unix.Gettid(), -15) // a network does not wait for a processor
		type packet struct {
			due  time.Time
			data []byte
		}
		var held []packet
		for buffer := make([]byte, 1<<16); ; {
			if len(held) > 0 && time.Until(held[0].due) <= 0 {
				_, _ = unix.Write(tun, held[0].data) // TCP repeats what is lost
				held = held[1:]
			} else if n, err := unix.Read(tun, buffer); err == nil {
				held = append(held, packet{time.Now().Add(time.Duration(delay.Load())), bytes.Clone(buffer[:n])})
			} else {
				timeout := unix.Timespec{Sec: 1}
				if len(held) > 0 {
					timeout = unix.NsecToTimespec(max(0, int64(time.Until(held[0].due))))
				}
				_, _ = unix.Ppoll([]unix.PollFd{{Fd: int32(tun), Events: unix.POLLIN}}, &timeout, nil)
			}
		}
	}()
	return delay
}
