package mysql

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// workRoles returns the argument of SET ROLE that restores the roles of a new session, given its CURRENT_ROLE().
// It omits the journal's role, which a server may activate at login.
func (s server) workRoles(current string) string {
	if s.MariaDB { // one name without quotes, or NONE
		if current == "NONE" || current == s.Role() {
			return "NONE"
		}
		return myschema.Quote(current)
	}
	roles := slices.DeleteFunc(strings.Split(current, ","), func(role string) bool { // `name`@`host`, or NONE
		name, _, _ := strings.Cut(role, "@")
		return strings.Trim(name, "`\"") == s.Role()
	})
	return cmp.Or(strings.Join(roles, ","), "NONE")
}

// useWorkRoles leaves the session only the privileges that the application has given its user (I7).
func (s *session) useWorkRoles(ctx context.Context) error {
	err := execOn(ctx, s.conn, "SET ROLE "+s.raw.workRoles)
	if server := s.m.server; err == nil && server.ForgetsPrivilegesAtSetRole() {
		return execOn(ctx, s.conn, "USE "+myschema.Quote(server.Database))
	}
	return err
}

// diagnoseCallers checks that a caller's statements can neither reach the journal nor see other sessions. s must not be
// used afterwards.
func (m *manager) diagnoseCallers(ctx context.Context, s *session, f *sqlbranch.Findings) error {
	err := s.useWorkRoles(ctx)
	if err != nil {
		return err
	}
	account := m.server.User.String()
	revoke := func(database string) string {
		return fmt.Sprintf("revoke the privileges on %[1]s and on *.* that SHOW GRANTS FOR %[2]s lists, or use a user with only these: "+
			"GRANT SELECT, INSERT, UPDATE, DELETE ON %[3]s.* TO %[2]s; GRANT %[4]s TO %[2]s;", database, account, myschema.Quote(m.server.Database), m.server.Role())
	}
	for _, p := range []struct{ subject, query, danger, advice string }{
		{"PROCESS", "SELECT COUNT(*) FROM information_schema.innodb_trx", "read the statements of every user of the server",
			"only the role " + m.server.Role() + " needs it: REVOKE PROCESS ON *.* FROM " + account + ";"},
		{"performance_schema", "SELECT 1 FROM performance_schema.threads LIMIT 0", "read the statements of every user of the server", revoke("performance_schema")},
	} {
		err := execOn(ctx, s.conn, p.query)
		isReadable := err == nil || myschema.IsUnprintableStatement(err)
		if !isReadable && !isDenied(err) {
			return err
		}
		f.Check(!isReadable, pb.Finding_BROKEN, p.subject, "denied to callers", "callers could "+p.danger, p.advice)
	}

	// The server lists a table if the session has any privilege on it, or on one of its columns.
	var reachable bool
	err = s.conn.QueryRowContext(ctx, "SELECT COUNT(*) > 0 FROM information_schema.tables WHERE table_schema = ?"+
		" AND table_name NOT IN ('concordat_owner', 'concordat_allowed', 'concordat_marker')", m.server.Journal()).Scan(&reachable)
	f.Check(!reachable, pb.Finding_BROKEN, "journal", "denied to callers", "callers could reach the journal", revoke(m.server.Journal()))
	return err
}
