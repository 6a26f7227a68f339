package wire

import (
	"cmp"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"
)

// Destinations are the hosts that the application has named as its own services. A server that has the signed header
// can call services inside the transaction, so it goes only to these and to private hosts. See
// sdk/testdata/destinations.json for test vectors.
type Destinations []destination

// A destination is a host in lower case, or all hosts in a domain if it begins with "*.". An empty port matches any.
type destination struct{ host, port string }

const hostPattern = `((?:\*\.)?[\w$-]+(?:\.[\w$-]+)*\.?|\[[[:xdigit:]:.]+\])(?::(\d{1,5}))?`

var (
	hostEntry = regexp.MustCompile(`^()` + hostPattern + `$`)
	urlEntry  = regexp.MustCompile(`^(\w+)://(?:[^/?#]*@)?` + hostPattern + `(?:[/?#].*)?$`)

	defaultPorts = map[string]string{"http": "80", "https": "443"}
)

// ParseDestinations parses the application's entries. Its error does not quote one, because a URL may hold a password.
func ParseDestinations(entries []string) (Destinations, error) {
	var ds Destinations
	for i, entry := range entries {
		entry = strings.ToLower(entry)
		parts := urlEntry.FindStringSubmatch(entry)
		if parts == nil {
			parts = hostEntry.FindStringSubmatch(entry)
		}
		if parts == nil {
			return nil, fmt.Errorf("concordat: each destination must be a host, HOST:PORT, *.DOMAIN or a URL; correct entry %d", i+1)
		}
		ds = append(ds, destination{strings.Trim(parts[2], "[]"), cmp.Or(parts[3], defaultPorts[parts[1]])})
	}
	return ds, nil
}

// Allow reports whether a call to the URL may carry the signed header.
func (ds Destinations) Allow(u *url.URL) bool {
	host, port := strings.ToLower(u.Hostname()), Port(u)
	return isPrivate(u.Scheme, host) || slices.ContainsFunc(ds, func(d destination) bool { return d.includes(host, port) })
}

func (d destination) includes(host, port string) bool {
	suffix, isDomain := strings.CutPrefix(d.host, "*")
	return (host == d.host || isDomain && strings.HasSuffix(host, suffix)) && (d.port == "" || d.port == port)
}

// Port returns the URL's port, or else the default of its scheme, if it has one.
func Port(u *url.URL) string { return cmp.Or(u.Port(), defaultPorts[u.Scheme]) }
