package main

import (
	"bytes"
	"context"
	"runtime"
	"time"

	"golang.org/x/sys/unix"

	"github.com/concordat-tx/concordat/test/support/skip"
)

// startDelayDevice sets this network namespace up with a TUN device, which holds each packet for its delay, until the
// process ends. Unlike netem, this works with every kernel.
func startDelayDevice(ctx context.Context, delayOf func(packet []byte) time.Duration) {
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
		ip route add `+seataHost+` dev delay src 127.0.0.1 table 100
		ip rule add pref 2 lookup local; ip rule del pref 0`))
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
				if delay := delayOf(buffer[:n]); delay > 0 {
					held = append(held, packet{time.Now().Add(delay), bytes.Clone(buffer[:n])})
				} else {
					_, _ = unix.Write(tun, buffer[:n])
				}
			} else {
				timeout := unix.Timespec{Sec: 1}
				if len(held) > 0 {
					timeout = unix.NsecToTimespec(max(0, int64(time.Until(held[0].due))))
				}
				_, _ = unix.Ppoll([]unix.PollFd{{Fd: int32(tun), Events: unix.POLLIN}}, &timeout, nil)
			}
		}
	}()
}

// routeThroughDelayDevice starts or stops sending the packets for 127.0.0.1 and seataHost through the device. Open
// connections follow.
func routeThroughDelayDevice(ctx context.Context, through bool) {
	verb := "del"
	if through {
		verb = "add"
	}
	must(output(ctx, "/", "ip", "rule", verb, "pref", "1", "iif", "lo", "lookup", "100"))
}
