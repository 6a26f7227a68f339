package myschema

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/internal/dsn"
	"github.com/concordat-tx/concordat/internal/textfile"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/schema"
)

// ErrDSN is returned for an invalid DSN. It never quotes the DSN.
var ErrDSN = errors.New("the DSN must have the form user:password@tcp(host:port)/database?options or mysql://user:password@host:port/database?options")

// NoSelectLimit is the value of sql_select_limit with which a query returns all its rows.
const NoSelectLimit = "18446744073709551615"

// caOption is our addition to the driver's options. The driver itself can only take a CA from Go code.
const caOption = "ssl-ca"

// caPath matches the value of caOption.
var caPath = regexp.MustCompile(`[?&]` + caOption + `=[^&]*`)

// ParseDSN parses a URL, or a DSN of the driver. Either may have the option ssl-ca=FILE, which requires TLS with a
// certificate that a CA in that file has signed. Each new connection reads the file, and calls password unless that is
// nil. A DSN for another machine must require or disable TLS. The errors never quote the DSN.
func ParseDSN(dsn string, password func(context.Context) (string, error)) (*mysql.Config, error) {
	cfg, err := parseWithCA(dsn)
	if err != nil {
		return nil, err
	}
	if err := checkConfig(cfg); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrDSN, err)
	}
	cfg.Logger = &mysql.NopLogger{} // its messages duplicate the returned errors

	caFile, hasCA := cfg.Params[caOption]
	delete(cfg.Params, caOption)
	if hasCA && cfg.TLS == nil {
		cfg.TLS = &tls.Config{} // the driver adds the server's name
	}
	if err := checkTLSChoice(cfg); err != nil {
		return nil, err
	}

	return cfg, cfg.Apply(mysql.BeforeConnect(func(ctx context.Context, c *mysql.Config) (err error) {
		if hasCA {
			c.TLS.RootCAs, err = readCA(caFile)
		}
		if err == nil && password != nil {
			c.Passwd, err = password(ctx)
		}
		return err
	}))
}

// ParseAgentDSN is ParseDSN, but refuses the options that are unsafe in an agent's sessions.
func ParseAgentDSN(dsn string, password func(context.Context) (string, error)) (*mysql.Config, error) {
	cfg, err := ParseDSN(dsn, password)
	switch {
	case err != nil:
		return nil, err
	case cfg.MultiStatements:
		return nil, fmt.Errorf("%w: multiStatements is refused, since only the first statement of several would be checked", ErrDSN)
	case cfg.AllowAllFiles:
		return nil, fmt.Errorf("%w: allowAllFiles is refused, since a branch could read the participant's files", ErrDSN)
	}
	return cfg, nil
}

var tlsOptions = dsn.TLSOptions{
	Verified: "tls=true or, for a private CA, " + caOption + "=FILE", Encrypted: "tls=skip-verify", Disabled: "tls=false",
	Undecided: "tls=preferred, ssl-mode=PREFERRED or allowFallbackToPlaintext",
}

func checkTLSChoice(cfg *mysql.Config) error {
	isRequired := cfg.TLS != nil && !cfg.AllowFallbackToPlaintext
	if isRequired || cfg.TLSConfig == "false" || cfg.Net == "unix" {
		return nil
	}
	host, _, err := net.SplitHostPort(cfg.Addr)
	if err != nil { // the driver adds a port only for the network tcp
		host = cfg.Addr
	}
	return tlsOptions.CheckPlaintext(host)
}

// parseWithCA is the driver's ParseDSN, but accepts URLs, and slashes in the value of caOption. The driver treats the
// last slash as the start of the database's name.
func parseWithCA(text string) (*mysql.Config, error) {
	text, err := dsn.Normalize(text)
	if err != nil {
		return nil, err
	}
	cfg, err := mysql.ParseDSN(caPath.ReplaceAllStringFunc(text, func(option string) string { return strings.ReplaceAll(option, "/", url.QueryEscape("/")) }))
	if err != nil {
		return nil, ErrDSN
	}
	return cfg, nil
}

// CAFile returns the value of a DSN's option ssl-ca, or "".
func CAFile(dsn string) string {
	cfg, err := parseWithCA(dsn)
	if err != nil {
		return ""
	}
	return cfg.Params[caOption]
}

// checkConfig finds the mistakes that the driver accepts.
func checkConfig(cfg *mysql.Config) error {
	if cfg.DBName == "" {
		return errors.New("it names no database")
	}

	if cfg.Net == "tcp" {
		_, port, err := net.SplitHostPort(cfg.Addr)
		if err == nil {
			_, err = net.LookupPort(cfg.Net, port)
		}
		if err != nil {
			return errors.New("the port must be from 1 to 65535")
		}
	}

	// The driver would send an unknown option as SET NAME = VALUE, and the server would log and quote it.
	for name := range cfg.Params {
		if slices.Contains([]string{"password", "passwd", "pwd", "pass"}, strings.ToLower(name)) {
			return errors.New("the password is no option, and belongs before the @")
		}
	}

	if _, hasCA := cfg.Params[caOption]; hasCA && cfg.TLSConfig != "" && cfg.TLSConfig != "true" {
		return errors.New(caOption + " requires a verified certificate, so leave out the option tls")
	}
	return nil
}

var errCA = errors.New("the option " + caOption + " of the DSN must name a readable file with certificates in PEM format")

func readCA(file string) (*x509.CertPool, error) {
	content, err := textfile.ReadFile(file, textfile.MaxBytes)
	if e, ok := errors.AsType[*os.PathError](err); ok {
		return nil, participant.Transient(fmt.Errorf("%w: %v", errCA, e.Err)) // without the path, which is a part of the DSN
	}

	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(content) {
		return nil, participant.Transient(errCA)
	}
	return pool, nil
}

// WithAdvice adds advice for an administrator to the error of the first connection. It never reveals a password.
func WithAdvice(err error, cfg *mysql.Config) error {
	if _, unknownNetwork := errors.AsType[net.UnknownNetworkError](err); unknownNetwork {
		return ErrDSN // its name may be a part of the password
	}

	host, _, splitErr := net.SplitHostPort(cfg.Addr)
	if splitErr != nil { // a socket's path
		host = cfg.Addr
	}
	code := ""
	if number := errorNumber(err); number != 0 {
		code = fmt.Sprint(number)
	}
	return schema.HidePassword(advise(err, cfg), code, []string{host}, cfg.User, cfg.DBName)
}

func advise(err error, cfg *mysql.Config) error {
	_, unreachable := errors.AsType[net.Error](err)
	_, unknownCA := errors.AsType[x509.UnknownAuthorityError](err)
	switch number := errorNumber(err); {
	case unknownCA:
		return fmt.Errorf("%w; to trust a private CA, name its certificate in the DSN with the option %s=FILE", err, caOption)
	case errors.Is(err, syscall.ECONNREFUSED), errors.Is(err, syscall.ENOENT):
		return participant.Transient(fmt.Errorf("%w; check the DSN, or start the server, as with 'sudo systemctl start mariadb' (or mysql)", err))
	case unreachable, errors.Is(err, mysql.ErrInvalidConn):
		return participant.Transient(err)
	case number == errAccessDenied, number == errNoPassword, number == errDatabaseDenied:
		return fmt.Errorf("%w; check the DSN's user, password and database. An agent gets its user from %s", err, schema.SetupCommand)
	case number == errNoSuchDatabase:
		return fmt.Errorf("%w; check the DSN or, as an administrator, run: CREATE DATABASE %s;", err, Quote(cfg.DBName))
	case number == errSyntax: // the message quotes the options
		return fmt.Errorf("the server cannot parse an option of the DSN (%d): an option that the driver does not know must set a system variable", number)
	}
	return err
}
