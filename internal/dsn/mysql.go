package dsn

import (
	"cmp"
	"errors"
	"maps"
	"net"
	"net/url"
	"regexp"
	"slices"
	"strings"
)

var (
	errURL = errors.New("cannot parse the DSN (not shown because it may contain a password): " +
		"write mysql://USER:PASSWORD@HOST:PORT/DATABASE, with special characters percent-encoded")
	errTLS = errors.New("the DSN has an option for TLS with an unsupported name or value: use ssl-mode=VERIFY_IDENTITY, " +
		"REQUIRED or DISABLED, and ssl-ca=FILE for a private CA. Client certificates are not supported")
)

// protection orders the values of the driver's option tls.
type protection int

const (
	unspecified protection = iota
	plaintext
	preferred
	encrypted
	verified
)

var tlsValues = map[protection]string{plaintext: "false", preferred: "preferred", encrypted: "skip-verify", verified: "true"}

var (
	// The driver cannot verify the CA without the host name, so VERIFY_CA verifies both.
	modes = map[string]protection{
		"disabled": plaintext, "disable": plaintext, "preferred": preferred, "prefer": preferred, "required": encrypted, "require": encrypted,
		"verifyca": verified, "verifyidentity": verified, "verifyfull": verified,
	}
	verification = map[string]protection{"true": verified, "1": verified, "false": encrypted, "0": encrypted}

	// tlsOptions has the options of MySQL's own clients and of the common drivers, and their values, in the form of fold.
	tlsOptions = map[string]map[string]protection{
		"sslmode":           modes,
		"sslverifycert":     verification,
		"sslverifyidentity": verification,
		"sslcheckhostname":  verification,
		"ssl":               {"true": verified, "1": verified, "false": plaintext, "0": plaintext},
		"ssldisabled":       {"true": plaintext, "1": plaintext, "false": preferred, "0": preferred},
		"tls":               {"true": verified, "1": verified, "skipverify": encrypted, "preferred": preferred, "false": plaintext, "0": plaintext},
	}

	// aboutTLS matches the other options that the driver would pass to the server, after a login without TLS.
	aboutTLS = regexp.MustCompile(`ssl|tls|cert|trust|secure`)
)

// timeouts has the driver's names for the options that other clients take in seconds.
var timeouts = map[string]string{"connect_timeout": "timeout", "read_timeout": "readTimeout", "write_timeout": "writeTimeout"}

// fold removes the differences between spellings such as ssl-mode, ssl_mode and sslMode.
func fold(word string) string {
	return strings.ToLower(strings.NewReplacer("-", "", "_", "").Replace(word))
}

// fromMySQLURL converts a URL to USER:PASSWORD@tcp(HOST:PORT)/DATABASE?OPTIONS.
func fromMySQLURL(text string) (string, error) {
	u, err := url.Parse(text)
	if err != nil || strings.Contains(text, "#") || strings.Contains(u.RawQuery, "@") || strings.ContainsAny(u.Host, "(),") {
		return "", errURL
	}
	query, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return "", errURL
	}

	address := "tcp(" + net.JoinHostPort(cmp.Or(u.Hostname(), "localhost"), cmp.Or(u.Port(), "3306")) + ")"
	if socket := cmp.Or(query.Get("unix_socket"), query.Get("socket")); socket != "" {
		address = "unix(" + socket + ")"
	}
	query.Del("unix_socket")
	query.Del("socket")

	user := u.User.Username()
	if strings.Contains(user, ":") || strings.Contains(address, "@") { // the driver would split the DSN there
		return "", errURL
	}
	if password, isSet := u.User.Password(); isSet {
		user += ":" + password
	}

	options, err := driverOptions(query)
	if err != nil {
		return "", err
	}
	database := strings.ReplaceAll(url.QueryEscape(strings.TrimPrefix(u.Path, "/")), "+", "%20")
	return strings.TrimSuffix(user+"@"+address+"/"+database+"?"+options, "?"), nil
}

// driverOptions translates a URL's query. Of several options for TLS, the strictest applies.
func driverOptions(query url.Values) (string, error) {
	options := url.Values{}
	level := unspecified
	for _, name := range slices.Sorted(maps.Keys(query)) {
		for _, value := range query[name] {
			asked, isKnown := tlsOptions[fold(name)][fold(value)]
			switch {
			case isKnown:
				level = max(level, asked)
			case fold(name) == "sslca":
				level = verified
				options.Set("ssl-ca", value)
			case aboutTLS.MatchString(fold(name)):
				return "", errTLS
			case timeouts[name] != "":
				options.Set(timeouts[name], value+"s")
			default:
				options.Set(name, value)
			}
		}
	}

	if level != unspecified {
		options.Set("tls", tlsValues[level])
	}
	return strings.ReplaceAll(options.Encode(), "%2C", ","), nil // the driver does not decode the list in charset
}
