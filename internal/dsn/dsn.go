// Package dsn converts the connection strings of other tools to the forms that the Go drivers take, and says which
// of them must make a choice about TLS.
package dsn

import (
	"errors"
	"regexp"
	"strings"
)

var (
	// scheme matches the start of a URL, with the name of a driver if SQLAlchemy uses it.
	scheme = regexp.MustCompile(`(?i)^\s*(postgres(?:ql)?|mysql|mariadb)(?:\+\w+)?://`)
	// keywords matches the start of PostgreSQL's KEY=VALUE pairs.
	keywords = regexp.MustCompile(`^\s*[\w.-]+\s*=`)
	// asyncpgMode matches the name that SQLAlchemy's driver asyncpg has for sslmode.
	asyncpgMode = regexp.MustCompile(`([?&])ssl=(disable|allow|prefer|require|verify-ca|verify-full)\b`)
)

// errAt is for a URL in which a part of the password would be taken for a host, a database or an option.
var errAt = errors.New("the DSN has an @ after another @ or a /: percent-encode the user name and the password, " +
	"with %40 for @ and %2F for /")

// IsPostgres reports whether text is a DSN for PostgreSQL, rather than for MySQL or MariaDB.
func IsPostgres(text string) bool {
	if match := scheme.FindStringSubmatch(text); match != nil {
		return strings.HasPrefix(strings.ToLower(match[1]), "postgres")
	}
	return keywords.MatchString(text)
}

// Normalize returns text as pgschema.ParseDSN or myschema.ParseDSN passes it to its driver. The result never asks for
// weaker TLS than text does. The errors quote nothing, because any part of a malformed DSN may be the password.
func Normalize(text string) (string, error) {
	if keywords.MatchString(text) {
		return text, nil // libpq's syntax ignores white space, unless it is the escaped end of a password
	}

	text = strings.TrimSpace(text)
	match := scheme.FindStringSubmatch(text)
	if match == nil {
		return text, nil
	}

	// As in libpq, the first @ ends the password unless a / precedes it.
	rest := text[len(match[0]):]
	if i := strings.IndexAny(rest, "@/"); i >= 0 && strings.Contains(rest[i+1:], "@") {
		return "", errAt
	}
	if !IsPostgres(text) {
		return fromMySQLURL("mysql://" + rest)
	}

	start := strings.Index(rest, "@") + 1 // the password may look like a query
	address := rest[start:]
	if asyncpgMode.MatchString(address) && strings.Contains(address, "sslmode=") {
		return "", errors.New("the DSN has both of the options ssl and sslmode: keep sslmode")
	}
	return strings.ToLower(match[1]) + "://" + rest[:start] + asyncpgMode.ReplaceAllString(address, "${1}sslmode=$2"), nil
}
