package myschema

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema"
)

func (a *admin) CheckRemoval(ctx context.Context) error {
	s := a.server
	if err := a.checkPrivileges(ctx); err != nil {
		return err
	}
	if err := a.lock(ctx); err != nil {
		return err
	}

	installed, err := s.readInstalled(ctx, a.conn)
	if err != nil {
		return err
	}
	if installed.Version == 0 {
		return fmt.Errorf("the database %s is not set up, so there is nothing to remove", s.Database)
	}
	if _, err := a.source.Pending(installed); err != nil {
		return err
	}

	others, err := a.server.otherTables(ctx, a.conn)
	if err != nil {
		return err
	}
	if len(others) > 0 {
		return fmt.Errorf("the database %s will be dropped, but has tables that are not Concordat's: move %s elsewhere", s.Journal(), strings.Join(others, ", "))
	}
	return nil
}

// preparedBranch has the XID of a branch as an SQL literal, and the id of its transaction.
type preparedBranch struct{ xid, id string }

// branches returns this database's prepared branches, and the number of its markers.
func (a *admin) branches(ctx context.Context) (prepared []preparedBranch, markers int, err error) {
	s := a.server
	clusters, err := pairs(ctx, a.conn, "SELECT name, cluster_id FROM "+s.Table("concordat_participant"))
	if err != nil {
		return nil, 0, err
	}

	// XA RECOVER covers the whole server. An application's branch is ours if it has a marker, which only a dirty read sees.
	if err := a.exec(ctx, "SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED"); err != nil {
		return nil, 0, err
	}
	marked, err := column(ctx, a.conn, "SELECT branch FROM "+s.Table("concordat_marker"))
	if err != nil {
		return nil, 0, err
	}

	var length int
	var name []byte
	add := func() {
		gtrid, bqual := name[:length], name[length:]
		xid := fmt.Sprintf("X'%x',X'%x'", gtrid, bqual)
		if slices.Contains(marked, fmt.Sprintf("%s:%s", gtrid, bqual)) {
			id, _, _ := strings.Cut(string(gtrid), ":")
			prepared = append(prepared, preparedBranch{xid, id})
			return
		}

		for participant, cluster := range clusters {
			ref, owner := sqlbranch.Owner{Cluster: cluster, Participant: participant, Database: s.Database}.ParseXID(gtrid, bqual)
			if owner == sqlbranch.Ours {
				prepared = append(prepared, preparedBranch{xid, ref.ID})
			}
		}
	}
	err = s.WithoutKills(ctx, a.conn, func() error { return each(ctx, a.conn, "XA RECOVER", []any{new(any), &length, new(any), &name}, add) })
	return prepared, len(marked), err
}

func (a *admin) Abandon(ctx context.Context) error {
	prepared, _, err := a.branches(ctx)
	if err != nil {
		return err
	}
	for _, branch := range prepared {
		if err := a.exec(ctx, "XA ROLLBACK "+branch.xid); err != nil && errorNumber(err) != errXARolledBack {
			return fmt.Errorf("roll back %s: %w", branch.xid, err)
		}
	}
	return a.exec(ctx, "DELETE FROM "+a.server.Table("concordat_marker"))
}

func (a *admin) obstacles(ctx context.Context) ([]string, error) {
	prepared, markers, err := a.branches(ctx)
	var ids []string
	for _, branch := range prepared {
		ids = append(ids, branch.id)
	}
	return schema.Obstacles(ids, markers), err
}

func (a *admin) Drop(ctx context.Context) ([]string, error) {
	// The locks of dropBranchTables would keep the agent from settling branches, so check without them first.
	obstacles, err := a.obstacles(ctx)
	if err == nil && len(obstacles) == 0 {
		obstacles, err = a.dropBranchTables(ctx)
	}
	if errorNumber(err) == errLockTimeout {
		return []string{schema.RunningTransaction}, nil
	}
	if err != nil || len(obstacles) > 0 {
		return obstacles, err
	}

	if err := a.dropRest(ctx); err != nil {
		return nil, fmt.Errorf("the removal is incomplete; run %s, and then this command again: %w", schema.SetupCommand, err)
	}
	return nil, nil
}

// dropBranchTables drops the tables that branches write, unless a branch has written to them. A branch that began before CloseInstance can
// still prepare, but not while these are locked. Without them it fails, and its transaction rolls back.
func (a *admin) dropBranchTables(ctx context.Context) ([]string, error) {
	var tables []string
	for _, name := range []string{"migration", "marker", "entry", "participant"} {
		tables = append(tables, a.server.Table("concordat_"+name))
	}
	if err := a.exec(ctx, "LOCK TABLES "+strings.Join(tables, " WRITE, ")+" WRITE"); err != nil {
		return nil, err
	}
	defer func() { _ = a.exec(ctx, "UNLOCK TABLES") }() // fails only if the session has ended

	if obstacles, err := a.obstacles(ctx); err != nil || len(obstacles) > 0 {
		return obstacles, err
	}
	return nil, a.exec(ctx, "DROP TABLE "+strings.Join(tables, ", "))
}

// dropRest drops the database, the role, and the grants, which would outlive their database.
func (a *admin) dropRest(ctx context.Context) error {
	s := a.server
	if err := a.exec(ctx, "DROP DATABASE "+Quote(s.Journal()), "DROP ROLE IF EXISTS "+s.Role()); err != nil {
		return err
	}

	// Only what planGrants grants. REVOKE ALL needs every privilege, which the administrator of a managed service lacks.
	const granted = `SELECT User, Host, 'SELECT', Db, Table_name FROM mysql.tables_priv WHERE Db = ? AND FIND_IN_SET('Select', Table_priv)
		UNION ALL SELECT User, Host, 'INSERT', Db, Table_name FROM mysql.tables_priv WHERE Db = ? AND FIND_IN_SET('Insert', Table_priv)
		UNION ALL SELECT User, Host, 'EXECUTE', Db, '' FROM mysql.db WHERE Db = ? AND Execute_priv = 'Y'
		UNION ALL SELECT User, Host, 'SHOW VIEW', Db, '' FROM mysql.db WHERE Db = ? AND User = ? AND Show_view_priv = 'Y'`
	var statements []string
	var account Account
	var privilege, database, table string
	revoke := func() {
		object := "*"
		if table != "" {
			object = Quote(table)
		}
		statements = append(statements, fmt.Sprintf("REVOKE %s ON %s.%s FROM %s", privilege, Quote(database), object, account))
	}
	err := each(ctx, a.conn, granted, []any{&account.Name, &account.Host, &privilege, &database, &table}, revoke,
		s.Journal(), s.Journal(), s.Journal(), s.Database, schema.DefaultAgentUser)
	if err != nil {
		return err
	}

	// The agent's user has a grant on each database that it serves.
	unused, err := a.accounts(ctx, "SELECT User, Host FROM mysql.db WHERE User = ? GROUP BY User, Host HAVING MIN(Db = ?)", schema.DefaultAgentUser, s.Database)
	if err != nil {
		return err
	}
	for _, agent := range unused {
		statements = append(statements, "DROP USER "+agent.String())
	}
	return a.exec(ctx, statements...)
}
