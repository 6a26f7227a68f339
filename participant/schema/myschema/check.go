// Package myschema is package schema for MariaDB and MySQL. It is not public: its API may change in any release.
//
// Concordat's tables and procedures for the database bank are in a second database, concordat_bank. An application
// usually has all privileges on its own database, so it could replace what the agent uses there. And migration tools
// refuse a database with unknown tables, or drop those tables.
package myschema

import (
	"context"
	"database/sql"
	"embed"
	"fmt"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

//go:embed migrations routines*.sql revisions.txt
var files embed.FS

// Current is the schema of this release.
var Current = schema.MustLoad(files)

// readInstalled returns the schema's version. It first looks for views and triggers, through which another user's code
// would run in our session. These servers do not record who owns a table, but a plain table contains no code.
func (s Server) readInstalled(ctx context.Context, db Querier) (installed schema.Installed, err error) {
	foreign, err := column(ctx, db, "SELECT CONCAT(COALESCE(CONCAT(engine, ' table '), 'view '), table_name) FROM information_schema.tables"+
		" WHERE table_schema = ? AND (table_type = 'VIEW' OR engine <> 'InnoDB')", s.Journal()) // MariaDB shows no engine for a table that is being altered
	if err != nil {
		return installed, err
	}
	triggers, err := column(ctx, db, "SELECT CONCAT('trigger ', trigger_name) FROM information_schema.triggers WHERE event_object_schema = ?", s.Journal())
	if err != nil {
		return installed, err
	}
	if foreign = append(foreign, triggers...); len(foreign) > 0 {
		return installed, foreignObjects{fmt.Errorf("the database %s has objects that are not Concordat's, and could run another user's code or lose writes: %s. "+
			"Find out who has created them, and undo that", s.Journal(), strings.Join(foreign, ", "))}
	}

	err = db.QueryRowContext(ctx, "SELECT COALESCE(MAX(version), 0), COALESCE(MAX(oldest_agent), 0), "+sqlRevision("?")+" FROM "+s.Table("concordat_migration"), s.Journal()).
		Scan(&installed.Version, &installed.OldestAgent, &installed.Revision)
	if slices.Contains([]uint16{errNoSuchDatabase, errNoSuchTable, errTableDenied}, errorNumber(err)) {
		err = nil
	}
	return installed, err
}

// foreignObjects is the error of readInstalled for views, triggers or other engines in Concordat's database.
type foreignObjects struct{ error }

// Verify returns an error unless an agent of this release can use the schema safely.
func (s Server) Verify(ctx context.Context, db Querier) error {
	installed, err := s.readInstalled(ctx, db)
	if err != nil {
		return err
	}
	return Current.Fits(installed)
}

// Diagnose checks the schema and the grants, and looks for a drain.
func (s Server) Diagnose(ctx context.Context, db *sql.DB, d *sqlbranch.Diagnosis) {
	d.Run(ctx, "schema", func(f *sqlbranch.Findings) error { return s.diagnoseSchema(ctx, db, f) })
	d.Run(ctx, "grants", func(f *sqlbranch.Findings) error { return s.diagnoseGrants(ctx, db, f) })
	d.Run(ctx, "drain", func(f *sqlbranch.Findings) error {
		holder, err := s.findDrainHolder(ctx, db)
		holder.Diagnose(f)
		return err
	})

	if s.MariaDB {
		d.Run(ctx, restoreConnectionID, func(f *sqlbranch.Findings) error { return s.diagnoseDefiner(ctx, db, f) })
	}
}

func (s Server) diagnoseSchema(ctx context.Context, db *sql.DB, f *sqlbranch.Findings) error {
	installed, err := s.readInstalled(ctx, db)
	if err == nil {
		err = Current.Fits(installed)
	}
	if err != nil {
		return err
	}

	updates, err := s.updateProcedures(ctx, db, Current)
	if err != nil {
		return err
	}
	f.Check(len(updates) == 0 || Current.Predates(installed), pb.Finding_BROKEN, "schema", installed.Describe(),
		"a procedure is missing or was changed", "run "+schema.SetupCommand)
	return nil
}
