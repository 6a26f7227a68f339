package pgschema

// What a database stores about its findings: the acceptances, and the durability settings that were off at the last setup.

import (
	"context"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/schema"
)

// durability is the name under which concordat.acceptance has the settings that were off at the last setup. Some storage
// does not need them, so only a later change raises an alert.
const durability = "durability"

// debug is the name that concordat.acceptance has after a setup with AllowsDebugTimeouts.
const debug = "debug"

// sqlNotDurable selects the durability settings that are off, as values of the column object.
const sqlNotDurable = `SELECT textsend(name || ' = off') FROM unnest('{fsync, full_page_writes}'::text[]) AS name WHERE NOT current_setting(name)::boolean`

// readAcceptances passes the stored acceptances to the later checks.
func (c *checker) readAcceptances(ctx context.Context, conn *pgx.Conn, f *schema.Findings) error {
	if !c.isSetUp {
		return nil
	}

	var mayRead *bool // nil before the migration that creates the table
	if err := conn.QueryRow(ctx, `SELECT has_table_privilege(to_regclass('concordat.acceptance'), 'SELECT')`).Scan(&mayRead); err != nil || mayRead == nil {
		return err
	}
	if !*mayRead {
		f.Add(schema.Unreadable, "the accepted findings")
		return nil
	}

	var name string
	var object []byte
	rows, _ := conn.Query(ctx, "SELECT name, object FROM concordat.acceptance") // ForEachRow returns the error
	_, err := pgx.ForEachRow(rows, []any{&name, &object}, func() error { f.AddAcceptance(name, string(object)); return nil })
	return err
}

// planFindings stores the results of the checks. It follows runChecks.
func (p *planner) planFindings() {
	for _, finding := range p.Review(p.options) {
		for _, object := range finding.Objects {
			p.Add("INSERT INTO concordat.acceptance VALUES ('%s', decode('%x', 'hex'))", finding.Name, object)
		}
	}

	p.Add("DELETE FROM concordat.acceptance WHERE name IN ('%s', '%s')", durability, debug)
	if p.options.AllowsDebugTimeouts {
		p.Add("INSERT INTO concordat.acceptance VALUES ('%s', '')", debug)
	}
	p.Add("INSERT INTO concordat.acceptance SELECT '%s', * FROM (%s) AS settings", durability, sqlNotDurable)
}

// sqlCatalogChanges returns a value that changes soon after the code, the foreign tables or our own lists have. It reads
// the server's counters, so its cost does not depend on the size of the catalog. It is NULL if the server does not count.
const sqlCatalogChanges = `SELECT CASE WHEN current_setting('track_counts')::boolean THEN concat_ws(' ', pg_postmaster_start_time(),
	string_agg(concat(pg_stat_get_tuples_inserted(t) + pg_stat_get_tuples_updated(t) + pg_stat_get_tuples_deleted(t)), ' '),
	(SELECT count(*) FROM concordat.acceptance)) END
FROM unnest('{pg_proc, pg_namespace, pg_auth_members, pg_rewrite, pg_policy, pg_trigger, pg_attrdef, pg_constraint, pg_foreign_table, concordat.setting}'::regclass[]) AS t`

// Watch is an agent's knowledge of the findings that need an alert. The zero value has not looked yet.
type Watch struct {
	changes   *string // the result of sqlCatalogChanges before the last scan
	inCatalog schema.Findings
}

// Look returns the findings that need an alert. If the catalog has changed, it scans that again, and tells the branches
// about new settings and notifications.
func (w *Watch) Look(ctx context.Context, session Session) (schema.Findings, error) {
	var changes *string
	var lowered []string
	err := session(ctx, func(conn *pgx.Conn) error {
		return conn.QueryRow(ctx, `SELECT (`+sqlCatalogChanges+`), ARRAY(SELECT encode(object, 'escape')
FROM (`+sqlNotDurable+` EXCEPT SELECT object FROM concordat.acceptance WHERE name = '`+durability+`') AS settings (object))`).Scan(&changes, &lowered)
	})
	if err != nil {
		return nil, err
	}

	if changes == nil || w.changes == nil || *changes != *w.changes {
		if err := w.scan(ctx, session); err != nil {
			return nil, err
		}
		w.changes = changes
	}

	found := slices.Clone(w.inCatalog)
	if len(lowered) > 0 {
		found.Add(notDurable, lowered...)
	}
	return found, nil
}

func (w *Watch) scan(ctx context.Context, session Session) error {
	c := &checker{session: session, isSetUp: true}
	var report schema.Report
	report.Run(ctx, slices.DeleteFunc(c.checks(), func(check schema.Check) bool { return !check.IsWatched }))
	if err := report.Err(); err != nil {
		return err
	}
	w.inCatalog = report.Findings.Unaccepted()

	return session(ctx, func(conn *pgx.Conn) error {
		if _, err := conn.Exec(ctx, "CALL concordat.note_notifying_code($1)", c.notifying); err != nil {
			return err
		}

		// note_code locks a table, so call it only if the scan has found something new.
		if len(c.unlisted) == 0 {
			return nil
		}
		_, err := conn.Exec(ctx, "CALL concordat.note_code($1, false)", c.unlisted)
		return err
	})
}
