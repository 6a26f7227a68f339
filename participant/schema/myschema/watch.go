package myschema

// The agent watches for what a migration or an administrator has changed since the setup.

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/participant/schema"
)

// Watch is an agent's knowledge of the findings that need an alert. The zero value has not looked yet.
type Watch struct {
	counters         string    // of the statements that create or change tables and code, before the last scan
	counted          time.Time // when they were first seen
	running          int       // the statements that were older than that, before the last scan
	nontransactional []string
	code             []code // only what has a finding
}

// Look returns the findings that need an alert. It reads the tables and the code again only if one may have changed.
func (w *Watch) Look(ctx context.Context, s Server, db *sql.DB) (schema.Findings, error) {
	c := checker{Server: s, db: db}
	var lowered schema.Findings
	var report schema.Report
	report.Run(ctx, []schema.Check{
		{Subject: "accepted findings", Run: func(ctx context.Context, f *schema.Findings) error {
			err := c.readStoredFindings(ctx, f)
			*f = slices.DeleteFunc(*f, func(stored schema.Finding) bool { // the scan below is newer
				return stored.Subject == swallowedErrors.Subject || stored.Subject == releasedUserLocks.Subject
			})
			return err
		}},
		{Subject: "server settings", Run: func(ctx context.Context, f *schema.Findings) error {
			var flush, sync string
			var hasBinaryLog bool
			if err := db.QueryRowContext(ctx, "SELECT @@innodb_flush_log_at_trx_commit, @@sync_binlog, @@log_bin").Scan(&flush, &sync, &hasBinaryLog); err != nil {
				return err
			}
			if flush != "1" { // no acceptance covers this: an agent would not even start
				lowered.Add(schema.Finding{Subject: "durability"}, "innodb_flush_log_at_trx_commit = "+flush)
			}
			if !hasBinaryLog {
				return nil
			}
			checkSyncBinlog(sync, f)
			return c.listBinlogReaders(ctx, f)
		}},
		{Subject: "tables and code", Run: func(ctx context.Context, f *schema.Findings) error {
			err := w.update(ctx, c, db)
			f.Report(nontransactionalTables, w.nontransactional)
			f.Report(swallowedErrors, namesOf(w.code, code.swallowsRefusal))
			f.Report(releasedUserLocks, namesOf(w.code, code.releasesUserLock))
			return err
		}},
	})
	return append(lowered, report.Findings.Unaccepted()...), report.Err()
}

// update sets w.nontransactional and w.code. The server counts a statement when it starts, so they are also read again
// whenever one of the statements that were running then has ended.
func (w *Watch) update(ctx context.Context, c checker, db *sql.DB) error {
	status, err := pairs(ctx, c.db, "SHOW GLOBAL STATUS WHERE Variable_name IN ('Com_create_table', 'Com_alter_table', 'Com_rename_table', 'Com_drop_table', "+
		"'Com_create_trigger', 'Com_drop_trigger', 'Com_create_view', 'Com_drop_view', 'Com_create_function', 'Com_drop_function', 'Com_create_procedure', 'Com_drop_procedure')")
	if err != nil {
		return err
	}

	next := *w
	if next.counters = fmt.Sprint(status); next.counters != w.counters {
		next.counted = time.Now()
	} else if w.running == 0 {
		return nil
	}

	err = c.db.QueryRowContext(ctx, "SELECT COUNT(*) FROM "+c.SQLProcesslist()+" WHERE command IN ('Query', 'Execute') AND id <> CONNECTION_ID() AND time >= ?",
		int(time.Since(next.counted).Seconds())-1).Scan(&next.running)
	if err != nil || next.counters == w.counters && next.running == w.running {
		return err
	}

	if next.nontransactional, err = c.listNontransactional(ctx); err != nil {
		return err
	}
	all, err := c.refreshCodeRows(ctx, db)
	if err != nil {
		return err
	}
	next.code = slices.DeleteFunc(without(all, "event"), func(c code) bool { return !c.swallowsRefusal() && !c.releasesUserLock() })
	*w = next
	return nil
}

// refreshCodeRows reads the database's code through concordat_show_code, and brings the rows of codeRows up to date.
func (s Server) refreshCodeRows(ctx context.Context, db *sql.DB) (all []code, err error) {
	tx, err := db.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
	if err != nil {
		return nil, err
	}
	defer func() {
		if ended := tx.Rollback(); !errors.Is(ended, sql.ErrTxDone) {
			err = errors.Join(err, ended)
		}
	}()

	// Applications may call the same procedures, but cannot write this row: see the block require_agent.
	overlay := s.Table("concordat_overlay")
	if _, err := tx.ExecContext(ctx, "INSERT INTO "+overlay+" (participant, id, body) VALUES ('', CONNECTION_ID(), '')"); err != nil {
		return nil, err
	}
	if all, err = scanCode(ctx, tx, "CALL "+s.Table("concordat_show_code")+"()"); err != nil {
		return nil, err
	}
	stored, err := s.readAllowed(ctx, tx)
	if err != nil {
		return nil, err
	}

	// A definer who has lost its privileges sees too little, which must not remove a protection.
	isComplete := len(without(all, "table")) < len(all) && !slices.ContainsFunc(all, func(c code) bool { return c.source == "" })
	all = without(all, "table")
	rows := codeRows(all)
	hasChanged := false
	for _, row := range slices.Concat(rows, stored) {
		if isWanted := slices.Contains(rows, row); isCodeRow(row) && isWanted != slices.Contains(stored, row) && (isWanted || isComplete) {
			if _, err := tx.ExecContext(ctx, "CALL "+s.Table("concordat_note_code")+"(?, ?)", row, isWanted); err != nil {
				return nil, err
			}
			hasChanged = true
		}
	}
	if !hasChanged {
		return all, nil
	}

	if _, err := tx.ExecContext(ctx, "DELETE FROM "+overlay+" WHERE participant = '' AND id = CAST(CONNECTION_ID() AS BINARY)"); err != nil {
		return nil, err
	}
	return all, tx.Commit()
}
