package myschema

import (
	"context"
	"crypto/rand"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// restoreConnectionID is the procedure that requires its definer to hold BINLOG REPLAY. routines_mariadb.sql explains it.
const restoreConnectionID = "concordat_restore_connection_id"

// resetsConnectionID reports whether MariaDB's XA PREPARE sets CONNECTION_ID() to 0 when it detaches a branch. That
// behavior could reach any series in a patch release, so this tries it. The transaction is empty, and is not logged.
func resetsConnectionID(ctx context.Context, pool *sql.DB) (resets bool, _ error) {
	c, err := pool.Conn(ctx)
	if err != nil {
		return false, err
	}
	defer func() { _ = c.Raw(func(any) error { return driver.ErrBadConn }) }() // closes the changed session

	xid := "'concordat-probe-" + rand.Text() + "'"
	probe := fmt.Sprintf("BEGIN NOT ATOMIC SET pseudo_slave_mode = 1; XA START %s; XA END %[1]s; XA PREPARE %[1]s; XA ROLLBACK %[1]s; END", xid)
	if _, err := c.ExecContext(ctx, probe); err != nil && errorNumber(err) != errXARolledBack {
		return false, err
	}
	err = c.QueryRowContext(ctx, "SELECT CONNECTION_ID() = 0").Scan(&resets)
	return resets, err
}

// diagnoseDefiner adds a finding if the server needs concordat_restore_connection_id, and that procedure does not work.
func (s Server) diagnoseDefiner(ctx context.Context, pool *sql.DB, f *sqlbranch.Findings) error {
	_, denied := pool.ExecContext(ctx, "CALL "+s.Table(restoreConnectionID)+"('concordat:"+rand.Text()+"')") // leaves an intact session as it is
	if errorNumber(denied) == 0 || IsTimeout(denied) {
		return denied
	}

	isNeeded, err := resetsConnectionID(ctx, pool)
	f.Check(!isNeeded, pb.Finding_BROKEN, restoreConnectionID, "not needed on this server",
		fmt.Sprint("the procedure fails, so applications cannot prepare branches: ", denied),
		"repeat "+schema.SetupCommand+" as an administrator who has the privilege BINLOG REPLAY")
	return err
}

// planDefiner ensures that concordat_restore_connection_id will work. This administrator takes the procedure over if its
// definer has been dropped or lacks the privilege. updates are the statements of updateProcedures.
func (p *planner) planDefiner(ctx context.Context, updates []string) error {
	s := p.server
	if !s.MariaDB {
		return nil
	}

	// A definer's roles do not apply to its procedures, so only direct grants count.
	privileged, errGrants := column(ctx, p.conn, `SELECT REPLACE(grantee, "'", '') FROM information_schema.user_privileges
		WHERE privilege_type IN ('BINLOG REPLAY', 'EXECUTE') GROUP BY grantee HAVING COUNT(*) = 2`)
	definer, err := column(ctx, p.conn, "SELECT definer FROM information_schema.routines WHERE routine_schema = ? AND routine_name = ?", s.Journal(), restoreConnectionID)
	if err := errors.Join(errGrants, err); err != nil {
		return err
	}

	creates := func(statement string) bool { return strings.Contains(statement, "PROCEDURE "+restoreConnectionID) }
	isReplaced := slices.ContainsFunc(updates, creates)
	if works := !isReplaced && len(definer) == 1 && slices.Contains(privileged, definer[0]); works {
		return nil
	}

	if !slices.Contains(privileged, s.User.Name+"@"+s.User.Host) {
		isNeeded, err := resetsConnectionID(ctx, p.pool)
		p.Require(!isNeeded, "on this server, XA PREPARE resets the connection id, and the procedure that restores it runs with this administrator's privileges: "+
			"run GRANT BINLOG REPLAY, EXECUTE ON *.* TO %s; or use the DSN of an administrator who has both privileges directly", s.User)
		return err
	}

	for _, procedure := range s.Procedures(p.source) {
		if procedure.Name == restoreConnectionID && !isReplaced {
			p.Statements = append(p.Statements, s.create(procedure)...)
		}
	}
	return nil
}
