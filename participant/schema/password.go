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

// refusals explains the servers' error codes for a failed login, without quoting any name.
var refusals = map[string]string{
	"28P01": wrongPassword,
	"28000": "the user is unknown, its token is invalid, or pg_hba.conf rejects it",
	"3D000": noDatabase,
	"42501": noAccess,
	"1044":  noAccess,
	"1045":  wrongPassword,
	"1049":  noDatabase,
	"1698":  wrongPassword,
}

const (
	wrongPassword = "the user or password is wrong, or the token has expired"
	noDatabase    = "the database does not exist"
	noAccess      = "the user may not connect to the database"
)

// HidePassword returns err, the error of a first connection, unless it may show a password. code is the server's error
// code, or empty. hosts are the DSN's hosts or socket paths, and names its user and database.
//
// A wrong separator makes the password a part of one of those, as in "host=db;password=secret", and drivers, resolvers
// and servers quote them. They also shorten and escape what they quote, so the whole message is left out if any of them
// has an unusual character. Such a name can be right, so it is not an error in itself.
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
	if reason, ok := refusals[code]; ok {
		what += ": " + reason
	}
	hidden := fmt.Errorf("%s. The message is not shown: the DSN's host, user or database has unusual characters, "+
		"and so may contain the password. Check the separators in the DSN", what)
	if participant.IsTransient(err) {
		return participant.Transient(hidden)
	}
	return hidden
}
