package node

import (
	"net"
	"reflect"
	"testing"

	"github.com/concordat-tx/concordat/node/internal/gateway"
)

func TestHostIsCheckedWithoutTLSAndOnLoopback(t *testing.T) {
	names := []string{"n1.example"}
	for _, c := range []struct {
		ip      net.IP
		withTLS bool
		want    *gateway.Hosts
	}{
		{net.IPv6loopback, true, &gateway.Hosts{Names: names}},
		{net.IPv6loopback, false, &gateway.Hosts{Names: names}},
		{net.IPv4zero, false, &gateway.Hosts{Names: names, Private: true}},
		{net.IPv4zero, true, nil},
	} {
		if got := acceptedHosts(&net.TCPAddr{IP: c.ip}, c.withTLS, "N1.example:7201"); !reflect.DeepEqual(got, c.want) {
			t.Errorf("%s, TLS %t: got %v, want %v", c.ip, c.withTLS, got, c.want)
		}
	}
}
