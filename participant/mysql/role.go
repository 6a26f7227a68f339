package mysql

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// plainName matches a name that needs no quotes and, with the prefix, fits the 32 characters of a role in MySQL.
var plainName = regexp.MustCompile(`^\w{1,22}$`)

// journalName returns the name of the database that holds the journal of a database, and of the role that may use it.
func journalName(database string) string {
	if plainName.MatchString(database) {
		return "concordat_" + database
	}
	sum := sha256.Sum256([]byte(database))
	return fmt.Sprintf("concordat_%x", sum[:8])
}

func quote(name string) string { return "`" + strings.ReplaceAll(name, "`", "``") + "`" }

// account returns the server's account of the user, quoted for GRANT.
func (s server) account() string {
	at := max(0, strings.LastIndex(s.user, "@"))
	return quote(s.user[:at]) + "@" + quote(strings.TrimPrefix(s.user[at:], "@"))
}

// setupAdvice tells an administrator how to create the journal's database and role. The statements may be repeated.
// They follow those in first.
func (s server) setupAdvice(first ...string) string {
	statements := []string{
		"CREATE DATABASE IF NOT EXISTS %[1]s",
		"CREATE ROLE IF NOT EXISTS %[1]s",
		"GRANT SELECT, INSERT, UPDATE, DELETE, CREATE ON %[1]s.* TO %[1]s",
		"GRANT PROCESS ON *.* TO %[1]s",
		"GRANT CREATE ROUTINE, ALTER ROUTINE, EXECUTE ON %[3]s.* TO %[1]s",
		"GRANT SELECT, INSERT, UPDATE, DELETE, CREATE ON %[3]s.concordat_owner TO %[1]s",
		"GRANT SELECT, DELETE, CREATE ON %[3]s.concordat_marker TO %[1]s",
	}
	if !s.mariaDB {
		statements = append(statements, "GRANT XA_RECOVER_ADMIN ON *.* TO %[1]s", "GRANT SELECT ON performance_schema.data_lock_waits TO %[1]s")
	}
	journal := fmt.Sprintf(strings.Join(statements, "; ")+"; GRANT %[1]s TO %[2]s;", s.journal, s.account(), quote(s.schema))
	return "as an administrator, run: " + strings.Join(append(first, journal), "; ")
}

// withSetup adds to the error of the first connection what an administrator can do about it.
func withSetup(ctx context.Context, err error, cfg *mysql.Config) error {
	switch number := errorNumber(err); {
	case errors.Is(err, syscall.ECONNREFUSED), errors.Is(err, syscall.ENOENT):
		return fmt.Errorf("%w; check the DSN, or start the server, as with 'sudo systemctl start mariadb' (or mysql)", err)
	case number == errAccessDenied, number == errNoPassword:
		return fmt.Errorf("%w; check the DSN; if the user is missing, put its password in place of *** and, "+
			"as an administrator, run: CREATE USER %s IDENTIFIED BY '***';", err, quote(cfg.User))
	case number == errNoSuchDatabase, number == errDatabaseDenied:
		database, cfg := cfg.DBName, cfg.Clone()
		cfg.DBName = ""
		connector, _ := mysql.NewConnector(cfg) // it has accepted the rest
		if s, failed := readServer(ctx, connector); failed == nil {
			s.schema, s.journal = database, journalName(database)
			return fmt.Errorf("%w; check the DSN or, %s", err,
				s.setupAdvice("CREATE DATABASE IF NOT EXISTS "+quote(database), "GRANT ALL ON "+quote(database)+".* TO "+s.account()))
		}
	}
	return err
}

// workRoles returns the argument of SET ROLE that restores the roles of a new session, given its CURRENT_ROLE().
// It omits the journal's role, which a server may activate at login.
func (s server) workRoles(current string) string {
	if s.mariaDB { // one name without quotes, or nothing
		if current == "" || current == s.journal {
			return "NONE"
		}
		return quote(current)
	}
	roles := slices.DeleteFunc(strings.Split(current, ","), func(role string) bool { // `name`@`host`, or NONE
		name, _, _ := strings.Cut(role, "@")
		return strings.Trim(name, "`\"") == s.journal
	})
	return cmp.Or(strings.Join(roles, ","), "NONE")
}

// useWorkRoles leaves the session only the privileges that the application has given its user (I7).
func (s *session) useWorkRoles(ctx context.Context) error {
	return execOn(ctx, s.conn, "SET ROLE "+s.raw.workRoles)
}

// workSession opens a session with the privileges of a Work. The caller must destroy it.
func (m *manager) workSession(ctx context.Context) (*session, error) {
	s, err := m.newSession(ctx)
	if err != nil {
		return nil, err
	}
	if err := s.useWorkRoles(ctx); err != nil {
		s.destroy()
		return nil, err
	}
	return s, nil
}

// diagnoseCallers tries what a caller's statements must not be able to do.
func (m *manager) diagnoseCallers(ctx context.Context, f *sqlbranch.Findings) error {
	s, err := m.workSession(ctx)
	if err != nil {
		return err
	}
	defer s.destroy()
	account := m.server.account()
	revoke := func(database string) string {
		return fmt.Sprintf("revoke the privileges on %[1]s and on *.* that SHOW GRANTS FOR %[2]s lists, or use a user with only these: "+
			"GRANT SELECT, INSERT, UPDATE, DELETE ON %[3]s.* TO %[2]s; GRANT %[4]s TO %[2]s;", database, account, quote(m.server.schema), m.server.journal)
	}
	for _, p := range []struct{ subject, query, danger, advice string }{
		{"PROCESS", "SELECT COUNT(*) FROM information_schema.innodb_trx", "read the statements of every user of the server",
			"only the role " + m.server.journal + " needs it: REVOKE PROCESS ON *.* FROM " + account + ";"},
		{"performance_schema", "SELECT 1 FROM performance_schema.threads LIMIT 0", "read the statements of every user of the server", revoke("performance_schema")},
		{"journal", "USE " + m.server.journal, "reach the journal", revoke(m.server.journal)}, // any privilege on one of its tables allows USE
	} {
		err := execOn(ctx, s.conn, p.query)
		if err != nil && !isDenied(err) {
			return err
		}
		f.Check(err != nil, pb.Finding_BROKEN, p.subject, "denied to callers", "callers could "+p.danger, p.advice)
	}
	return nil
}
