package pgschema

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema"
)

func (a *admin) CheckRemoval(ctx context.Context) error {
	if err := a.lock(ctx); err != nil {
		return err
	}
	return read(ctx, a.conn, func() error { return a.checkRemoval(ctx) })
}

func (a *admin) checkRemoval(ctx context.Context) error {
	installed, err := readInstalled(ctx, a.conn)
	if err != nil {
		return err
	}
	if installed.Version == 0 {
		return errors.New("the database has no schema concordat, so there is nothing to remove")
	}
	if _, err := a.source.Pending(installed); err != nil {
		return err
	}

	// Check ownership first. The agent's role could otherwise close the database and then fail to drop the schema.
	var owns bool
	if err := a.conn.QueryRow(ctx, `SELECT pg_has_role(nspowner, 'USAGE') FROM pg_namespace WHERE nspname = 'concordat'`).Scan(&owns); err != nil {
		return err
	}
	if !owns {
		return errors.New("this role does not own the schema concordat: use the DSN of a superuser, or of the role that ran the setup")
	}
	return nil
}

// prepared maps Concordat's prepared branches in this database to the OIDs of their roles, whose names may be in any
// encoding. The names of the branches need no escaping.
func (a *admin) prepared(ctx context.Context) (roles map[string]uint32, err error) {
	err = read(ctx, a.conn, func() error {
		return a.conn.QueryRow(ctx, `SELECT coalesce(jsonb_object_agg(gid, r.oid::bigint), '{}')
FROM pg_prepared_xacts JOIN pg_roles r ON rolname = coalesce(owner, current_user)
WHERE CASE WHEN database = current_database() THEN gid ~ '^[A-Za-z0-9._:-]+$' END`).Scan(&roles)
	})

	maps.DeleteFunc(roles, func(gid string, _ uint32) bool { return !isBranch(gid) })
	return roles, err
}

// isBranch reports whether a prepared transaction has the name of a branch, of any cluster.
func isBranch(gid string) bool {
	_, isApplication := receipt.ParseBranch(gid)
	_, owner := sqlbranch.Owner{}.ParseGID(gid)
	return isApplication || owner != sqlbranch.Foreign
}

// preparedTransactions returns the id of each prepared branch's transaction.
func (a *admin) preparedTransactions(ctx context.Context) (ids []string, err error) {
	roles, err := a.prepared(ctx)
	for gid := range roles {
		if branch, isApplication := receipt.ParseBranch(gid); isApplication {
			ids = append(ids, branch.ID)
		} else {
			ids = append(ids, gid[strings.LastIndex(gid, ":")+1:]) // see sqlbranch.Owner.GID
		}
	}
	slices.Sort(ids)
	return ids, err
}

func (a *admin) Abandon(ctx context.Context) error {
	roles, err := a.prepared(ctx)
	if err != nil {
		return err
	}

	// A recovered server may name synchronous standbys that do not exist yet, and a commit or rollback would wait for them forever.
	for gid, role := range roles {
		if err := a.rollBackPrepared(ctx, gid, role); err != nil {
			return fmt.Errorf("roll back %s as the role that prepared it: %w", gid, err)
		}
	}
	return exec(ctx, a.conn, "SET LOCAL synchronous_commit = local; DELETE FROM concordat.marker")
}

// rollBackPrepared must change the session, because ROLLBACK PREPARED cannot run in a transaction. It changes and restores
// it in one pipeline, during which a pooler does not lend the session to another client.
func (a *admin) rollBackPrepared(ctx context.Context, gid string, role uint32) error {
	setRole := fmt.Sprintf("SELECT pg_catalog.set_config('role', pg_catalog.pg_get_userbyid(%d), false) IS NULL", role)
	rollBack := []string{
		"BEGIN", "SET synchronous_commit = local", setRole, "COMMIT",
		"ROLLBACK PREPARED '" + gid + "'",
	}
	restore := []string{"RESET ROLE", "RESET synchronous_commit"}

	pipeline := a.conn.PgConn().StartPipeline(ctx)
	for _, statements := range [][]string{rollBack, restore} {
		for _, statement := range statements {
			pipeline.SendQueryParams(statement, nil, nil, nil, nil)
		}
		pipeline.SendPipelineSync() // after an error, the server skips only the statements up to here
	}
	_ = pipeline.Flush() // Close returns its error too
	return pipeline.Close()
}

func (a *admin) obstacles(ctx context.Context) ([]string, error) {
	ids, err := a.preparedTransactions(ctx)
	if err != nil {
		return nil, err
	}
	var markers int
	err = read(ctx, a.conn, func() error {
		return a.conn.QueryRow(ctx, "SELECT count(*) FROM concordat.marker").Scan(&markers)
	})
	return schema.Obstacles(ids, markers), err
}

// sqlDrop drops the schema without CASCADE, which would take an application's view on our tables with it.
const sqlDrop = `DO $$ BEGIN
	DROP TABLE IF EXISTS concordat.boundary;
	EXECUTE (SELECT coalesce('DROP ROUTINE ' || string_agg(oid::regprocedure::text, ', '), '') FROM pg_proc WHERE pronamespace = 'concordat'::regnamespace);
	DROP TABLE concordat.migration, concordat.participant, concordat.owner, concordat.entry, concordat.overlay, concordat.marker, concordat.setting;
	DROP TABLE IF EXISTS concordat.acceptance;
	DROP SEQUENCE concordat.closed_instance;
	DROP SCHEMA concordat;
END $$`

func (a *admin) Drop(ctx context.Context) (obstacles []string, err error) {
	// The locks below would keep the agent from settling branches, so look without them first.
	if obstacles, err = a.obstacles(ctx); err != nil || len(obstacles) > 0 {
		return obstacles, err
	}

	err = write(ctx, a.conn, func() (err error) {
		// A branch that was checked before CloseInstance can still prepare. But it must write to one of these tables.
		if _, err := a.conn.Exec(ctx, "SET LOCAL lock_timeout = '500ms'; LOCK concordat.migration, concordat.marker, concordat.entry, concordat.setting"); err != nil {
			return err
		}
		if obstacles, err = a.obstacles(ctx); err != nil || len(obstacles) > 0 {
			return err
		}

		// The database's owner could create another schema of this name. Agents check the owner when they connect.
		if _, err := a.conn.Exec(ctx, "SELECT pg_terminate_backend(pid)"+sqlAgentSessions); err != nil {
			return fmt.Errorf("no branch is left, but the agents' sessions cannot be ended; stop the agents and repeat this command: %w", err)
		}
		_, err = a.conn.Exec(ctx, sqlDrop)
		return err
	})

	switch code := codeOf(err); {
	case code == lockNotAvailable, code == deadlockDetected:
		return []string{schema.RunningTransaction}, nil
	case code == dependentObjects:
		e, _ := errors.AsType[*pgconn.PgError](err)
		return nil, fmt.Errorf("objects that are not Concordat's depend on its schema; drop or move them, and repeat this command: %s", e.Detail)
	case err != nil, len(obstacles) > 0:
		return obstacles, err
	}
	return nil, a.dropRoles(ctx)
}

// dropRoles drops the roles that setup creates, unless another database needs them, or another administrator has created them.
func (a *admin) dropRoles(ctx context.Context) error {
	for _, statement := range []string{
		`DO $$ BEGIN
			EXECUTE format('REVOKE CONNECT ON DATABASE %I FROM ` + schema.DefaultAgentUser + `', current_database());
		EXCEPTION WHEN undefined_object THEN NULL;
		END $$`,
		"DROP ROLE IF EXISTS " + schema.DefaultAgentUser,
		"DROP ROLE IF EXISTS " + ownerRole,
	} {
		err := exec(ctx, a.conn, statement)
		if code := codeOf(err); err != nil && code != dependentObjects && code != insufficientPrivilege {
			return fmt.Errorf("the schema is removed, but not its roles: %w", err)
		}
	}
	return nil
}
