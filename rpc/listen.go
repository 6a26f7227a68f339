package rpc

import (
	"errors"
	"fmt"
	"net"
	"syscall"
	"time"
)

// portTimeout limits the wait for a port that is in use. A killed process keeps its ports until its disk I/O
// completes, and its successor may start before that.
const portTimeout = 3 * time.Second

// Listen listens on addr (host:port; port 0 picks a free port). Errors name field, the
// flag or setting that supplied addr.
func Listen(field, addr string) (net.Listener, error) {
	tcp, err := net.ResolveTCPAddr("tcp", addr)
	if err != nil {
		return nil, fmt.Errorf("%s %q: not a usable host:port: %w", field, addr, err)
	}
	for deadline := time.Now().Add(portTimeout); ; time.Sleep(20 * time.Millisecond) {
		switch l, err := net.Listen("tcp", tcp.String()); {
		case err == nil:
			return l, nil
		case !errors.Is(err, syscall.EADDRINUSE):
			return nil, fmt.Errorf("%s %q: cannot listen: %w", field, addr, err)
		case time.Now().After(deadline):
			return nil, fmt.Errorf("%s %q: the port is in use by another process; stop that process or choose another port: %w",
				field, addr, err)
		}
	}
}
