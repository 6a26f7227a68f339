package pgschema

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"os"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/concordat-tx/concordat/internal/dsn"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema"
)

// These errors never quote the DSN: any part of it may be a part of the password.
var (
	errDSN = errors.New("cannot parse the DSN (not shown because it may contain a password): " +
		"write postgres://USER:PASSWORD@HOST:PORT/DATABASE, with special characters percent-encoded, or host=… user=… dbname=…")
	errTLS = errors.New("the DSN has an unsupported option for TLS: use sslmode, sslrootcert, sslcert and sslkey")
)

// ErrUnreadableFile means that a DSN may be correct, but needs a file that cannot be read now.
var ErrUnreadableFile = errors.New("cannot read the file that sslrootcert, sslcert or sslkey names, or the service file")

var tlsOption = regexp.MustCompile(`(?i)^(ssl|tls)[\w-]*$`)

// ParseDSN returns a configuration for Dial, or for connections that are passed to ClaimSession. It refuses a DSN for
// another machine that neither requires nor disables TLS.
func ParseDSN(text string) (*pgxpool.Config, error) {
	if text != "" && !dsn.IsPostgres(text) { // the driver would send all that precedes an = as the name of a setting
		return nil, errDSN
	}
	text, err := dsn.Normalize(text)
	if err != nil {
		return nil, err
	}
	config, err := pgxpool.ParseConfig(text)
	if e, isAboutFile := errors.AsType[*os.PathError](err); isAboutFile {
		return nil, fmt.Errorf("%w: %v", ErrUnreadableFile, e.Err)
	}
	if err != nil {
		return nil, errDSN
	}

	// The driver takes an unknown option for a setting, which the server would reject only after a login with weaker TLS.
	for name := range config.ConnConfig.RuntimeParams {
		if tlsOption.MatchString(name) && name != "ssl_renegotiation_limit" {
			return nil, errTLS
		}
	}
	if err := checkTLSChoice(&config.ConnConfig.Config); err != nil {
		return nil, err
	}

	// Most checks of target_session_attrs call a function by its unqualified name. The usual one only runs SHOW.
	check := config.ConnConfig.ValidateConnect
	if check != nil && !sqlbranch.SameFunc(check, pgconn.ValidateConnectTargetSessionAttrsReadWrite) {
		config.ConnConfig.ValidateConnect = withSafePath(check)
	}
	return config, nil
}

var tlsOptions = dsn.TLSOptions{
	Verified: "sslmode=verify-full and, for a private CA, sslrootcert=FILE", Encrypted: "sslmode=require", Disabled: "sslmode=disable",
	Undecided: "sslmode=prefer or allow",
}

// checkTLSChoice examines the attempts that the driver has derived from the DSN, the variables and the service file. With
// sslmode=disable, none of them uses TLS. With prefer and allow, each host has one with TLS and one without.
func checkTLSChoice(config *pgconn.Config) error {
	attempts := append([]*pgconn.FallbackConfig{{Host: config.Host, TLSConfig: config.TLSConfig}}, config.Fallbacks...)
	if !slices.ContainsFunc(attempts, func(a *pgconn.FallbackConfig) bool { return a.TLSConfig != nil }) {
		return nil
	}
	for _, a := range attempts {
		if network, _ := pgconn.NetworkAddress(a.Host, a.Port); a.TLSConfig == nil && network != "unix" {
			if err := tlsOptions.CheckPlaintext(a.Host); err != nil {
				return err
			}
		}
	}
	return nil
}

// withSafePath runs check in a transaction, because the session may still turn out to belong to a pooler.
func withSafePath(check pgconn.ValidateConnectFunc) pgconn.ValidateConnectFunc {
	return func(ctx context.Context, conn *pgconn.PgConn) error {
		if err := conn.Exec(ctx, sqlBegin+"; "+LocalSafePath).Close(); err != nil {
			return err
		}
		verdict := check(ctx, conn)
		return cmp.Or(conn.Exec(ctx, "ROLLBACK").Close(), verdict)
	}
}

// ConnectError explains a failed connect. It is transient if the server is unreachable, starting or full.
func ConnectError(err error) error {
	if participant.IsTransient(err) { // the password could not be read
		return err
	}
	e, isPgError := errors.AsType[*pgconn.PgError](err)
	_, network := errors.AsType[net.Error](err)
	_, untrusted := errors.AsType[*tls.CertificateVerificationError](err)
	switch {
	case isPgError:
	case !network && (untrusted || strings.Contains(err.Error(), "server refused TLS")):
		return fmt.Errorf("TLS failed: check sslmode and sslrootcert in the DSN, and the server's certificate: %v", err)
	default:
		return participant.Transient(fmt.Errorf("the server cannot be reached: %w", err))
	}
	switch e.Code {
	case "28P01", "28000":
		return fmt.Errorf("the server refuses the role or its password (%s): check the DSN and pg_hba.conf", e.Message)
	case "3D000":
		return fmt.Errorf("the database does not exist (%s): check the DSN", e.Message)
	case insufficientPrivilege:
		return fmt.Errorf("the role may not connect (%s)", e.Message)
	case "42602", "42704", "22023", "08P01":
		if e.Code != "08P01" || strings.HasPrefix(e.Message, "unsupported startup parameter") { // from pgbouncer
			// Do not name the setting: it may be the rest of a password that contains a space.
			return fmt.Errorf("the server or pooler rejects a setting that the DSN or PGOPTIONS specifies (%s)", e.Code)
		}
	}
	unknown := strings.HasPrefix(e.Message, "no such") || e.Message == "bouncer config error" // pgbouncer: unknown database or user
	// These classes are about connections, resources, a start or shutdown, and the disk.
	if slices.Contains([]string{"08", "53", "57", "58"}, fmt.Sprintf("%.2s", e.Code)) && !unknown || e.Code == lockNotAvailable {
		return participant.Transient(fmt.Errorf("the server refuses the connection: %w", err))
	}
	return fmt.Errorf("the server refuses the connection: %v", err)
}

// WithAdvice is like ConnectError, but adds advice for an administrator. It shows no password.
func WithAdvice(err error, c *pgx.ConnConfig) error {
	role := quoteName(c.User)
	database := quoteName(cmp.Or(c.Database, c.User))
	advice := ""
	switch e, _ := errors.AsType[*pgconn.PgError](err); {
	case errors.Is(err, syscall.ECONNREFUSED), errors.Is(err, syscall.ENOENT):
		advice = "; check the DSN, or start the server, as with 'sudo systemctl start postgresql'"
	case e == nil:
	case e.Code == "28000" && strings.Contains(e.Message, "pg_hba.conf"): // a missing role has the same code
		advice = "; after a change to that file, reload the server, as with 'sudo systemctl reload postgresql'. " +
			"A line for a +group also matches an agent if one of its applications' roles is in that group"
	case e.Code == "28P01", e.Code == "28000":
		advice = "; if the password has changed, update the DSN or the password file. An agent gets its role from " + schema.SetupCommand
		if c.User != schema.DefaultAgentUser { // the server does not reveal whether the role exists
			advice += ". Only if the role is your own and does not exist yet, put its password in place of *** and, as an administrator, run: CREATE ROLE " + role + " LOGIN PASSWORD '***';"
		}
	case e.Code == "3D000":
		advice = " or, as an administrator, run: CREATE DATABASE " + database + " OWNER " + role + ";"
	case e.Code == insufficientPrivilege:
		advice = "; as an administrator, run: GRANT CONNECT ON DATABASE " + database + " TO " + role + ";"
	}

	hosts := []string{c.Host}
	for _, fallback := range c.Fallbacks {
		hosts = append(hosts, fallback.Host)
	}
	return schema.HidePassword(fmt.Errorf("%w%s", ConnectError(err), advice), codeOf(err), hosts, c.User, c.Database)
}
