package wire

import (
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// This file recognizes hosts that cannot be public, from their text alone.

var (
	privateNetworks = []netip.Prefix{
		netip.MustParsePrefix("0.0.0.0/32"), netip.MustParsePrefix("127.0.0.0/8"), netip.MustParsePrefix("10.0.0.0/8"),
		netip.MustParsePrefix("172.16.0.0/12"), netip.MustParsePrefix("192.168.0.0/16"), netip.MustParsePrefix("100.64.0.0/10"),
		netip.MustParsePrefix("::/127"), netip.MustParsePrefix("fc00::/7"),
	}

	endsInNumber = regexp.MustCompile(`(^|\.)(\d+|0x[\da-f]*)\.?$`)
	privateName  = regexp.MustCompile(`^([\w-]+|([\w-]+\.)*(localhost|local|internal|svc|home\.arpa|test|invalid)\.?)$`)
)

// isPrivate takes a host in lower case and without brackets.
func isPrivate(scheme, host string) bool {
	switch {
	case strings.HasSuffix(scheme, "+unix"), host == "": // net/http dials this machine for "http://:8080"
		return true
	case strings.Contains(host, ":"):
		address, _ := netip.ParseAddr(host)
		return isPrivateAddress(address.WithZone("").Unmap())
	case endsInNumber.MatchString(host): // resolvers disagree about whether a leading zero means octal
		return isPrivateAddress(parseIPv4(host, 8)) && isPrivateAddress(parseIPv4(host, 10))
	}
	return privateName.MatchString(host)
}

func isPrivateAddress(address netip.Addr) bool {
	return slices.ContainsFunc(privateNetworks, func(network netip.Prefix) bool { return network.Contains(address) })
}

// parseIPv4 reads one to four numbers, of which the last fills the remaining bytes, as in 127.1. It returns the zero
// value if the host is no address.
func parseIPv4(host string, baseAfterZero int) netip.Addr {
	parts := strings.Split(strings.TrimSuffix(host, "."), ".")
	if len(parts) > 4 {
		return netip.Addr{}
	}

	var address uint64
	for i, part := range parts {
		base, bits := 10, 8
		if digits, isHex := strings.CutPrefix(part, "0x"); isHex {
			part, base = "0"+digits, 16
		} else if strings.HasPrefix(part, "0") {
			base = baseAfterZero
		}
		if i == len(parts)-1 {
			bits = 32 - 8*i
		}

		number, err := strconv.ParseUint(part, base, bits)
		if err != nil {
			return netip.Addr{}
		}
		address = address<<bits | number
	}
	return netip.AddrFrom4([4]byte{byte(address >> 24), byte(address >> 16), byte(address >> 8), byte(address)})
}
