package dsn

import (
	"errors"
	"fmt"
	"net"
	"strings"
)

// ErrNoTLSChoice is returned for a DSN with which the driver could reach another machine without TLS, although the DSN
// does not ask for that. It does not name the host, which may be a part of the password in a malformed DSN.
var ErrNoTLSChoice = errors.New("the DSN names another machine and neither requires nor disables TLS, so the password and the data could cross the network unprotected")

// TLSOptions are the ways to choose TLS in one driver's DSN.
type TLSOptions struct {
	Verified, Encrypted, Disabled string
	// Undecided names the options that leave the choice to the server, and so to anyone who answers in its place.
	Undecided string
}

// CheckPlaintext is for a TCP host that the driver may reach without TLS, although the DSN has not disabled TLS. It returns
// ErrNoTLSChoice, with advice, unless the host is this machine.
func (o TLSOptions) CheckPlaintext(host string) error {
	ip := net.ParseIP(host)
	if host == "" || strings.EqualFold(host, "localhost") || ip.IsLoopback() || ip.IsUnspecified() {
		return nil
	}
	return fmt.Errorf("%w. To verify the server, add %s. To encrypt without verifying, add %s. "+
		"If something else protects the network, add %s. Remove %s, if present",
		ErrNoTLSChoice, o.Verified, o.Encrypted, o.Disabled, o.Undecided)
}
