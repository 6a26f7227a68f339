package schema

import (
	"fmt"
	"net/netip"
	"regexp"
	"slices"

	"github.com/concordat-tx/concordat/participant"
)

var (
	plainName = regexp.MustCompile(`^[\w.-]*$`)
	plainPath = regexp.MustCompile(`^/[\w./:-]*$`)
)

// HidePassword returns err, the error of a first connection, unless it may show a password. code is the server's error
// code, or empty. hosts are the DSN's hosts or socket paths, and names its user and database.
//
// A wrong separator makes the password a part of one of those, as in "host=db;password=secret", and drivers, resolvers
// and servers quote them. They also shorten and escape what they quote, so the whole message is left out if any of them
// has an unusual character. Such a name can be right, so it is no error by itself.
func HidePassword(err error, code string, hosts []string, names ...string) error {
	isUnusualName := func(name string) bool { return !plainName.MatchString(name) }
	isUnusualHost := func(host string) bool {
		_, notIP := netip.ParseAddr(host)
		return notIP != nil && isUnusualName(host) && !plainPath.MatchString(host)
	}
	if !slices.ContainsFunc(hosts, isUnusualHost) && !slices.ContainsFunc(names, isUnusualName) {
		return err
	}

	what := "the server cannot be reached, or TLS has failed"
	if code != "" {
		what = "the server refuses the connection with error " + code
	}
	hidden := fmt.Errorf("%s. The message is not shown: the DSN's host, user or database has unusual characters, "+
		"and so may contain the password. Check the separators in the DSN", what)
	if participant.IsTransient(err) {
		return participant.Transient(hidden)
	}
	return hidden
}
