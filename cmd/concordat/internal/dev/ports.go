package dev

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
)

// listen opens the ports of HTTP, gRPC and the console, which users see, and any free one for Raft.
func (d *dev) listen() (list []net.Listener, err error) {
	file := filepath.Join(d.Dir, "ports")
	last := make([]uint16, 3)
	text, _ := os.ReadFile(file) // missing at the first start
	_, _ = fmt.Sscan(string(text), &last[0], &last[1], &last[2])

	ports := last
	switch {
	case d.Port != 0:
		ports = []uint16{d.Port, d.Port + 1, d.Port + 2}
	case d.Command != nil: // a server that has survived the last command runs old code, and must not reach this node
		ports = []uint16{0, 0, 0}
	}

	for _, port := range append(ports, 0) {
		l, err := d.listenOn(port, last)
		if err != nil {
			return list, err
		}
		list = append(list, l)
	}
	return list, os.WriteFile(file, fmt.Appendln(nil, portOf(list[0]), portOf(list[1]), portOf(list[2])), 0o600)
}

// listenOn opens port. It takes a free one instead if port is 0, or if it is in use and the user has not chosen it. It
// never picks a free port that is listed in avoid.
func (d *dev) listenOn(port uint16, avoid []uint16) (net.Listener, error) {
	if port != 0 {
		address := fmt.Sprint("127.0.0.1:", port)
		if d.Port != 0 {
			return rpc.Listen("--port", address)
		}
		if l, err := net.Listen("tcp", address); err == nil {
			return l, nil
		}
	}

	// The kernel would choose an ephemeral port, which any outgoing connection can take before the next start.
	free, reservation, err := localcluster.ReservePort()
	if err != nil {
		return nil, err
	}
	defer reservation.Close()
	if slices.Contains(avoid, uint16(free)) {
		return d.listenOn(0, avoid)
	}
	return rpc.Listen("--port", fmt.Sprint("127.0.0.1:", free))
}

func portOf(l net.Listener) uint16 { return uint16(l.Addr().(*net.TCPAddr).Port) }
