package mysql

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
)

// querier is a *sql.DB, *sql.Conn or *sql.Tx.
type querier interface {
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// each scans every row of a query into dest and then calls f.
func each(ctx context.Context, db querier, query string, dest []any, f func() error, args ...any) error {
	rows, err := db.QueryContext(ctx, query, args...)
	if err != nil {
		return err
	}
	defer rows.Close()
	for err == nil && rows.Next() {
		if err = rows.Scan(dest...); err == nil {
			err = f()
		}
	}
	return cmp.Or(err, rows.Err())
}

// pairs maps the first column of a query, in lower case, to the second. It joins the values of equal names.
func pairs(ctx context.Context, db querier, query string, args ...any) (map[string]string, error) {
	found := map[string]string{}
	var name, value string
	return found, each(ctx, db, query, []any{&name, &value}, func() error {
		if name = strings.ToLower(name); found[name] != "" {
			found[name] += ", "
		}
		found[name] += value
		return nil
	}, args...)
}

// byKey returns a FROM clause that joins a table to a column named wanted, which has the keys. The server then looks up
// each row by its primary key. With IN it may scan, and wait for the row of a prepared branch.
func byKey(table string, keys []string) string {
	rows := make([]string, len(keys))
	for i, key := range keys {
		rows[i] = fmt.Sprintf("SELECT X'%x' AS wanted", key)
	}
	return " FROM (" + strings.Join(rows, " UNION ALL ") + ") AS list STRAIGHT_JOIN " + table + " FORCE INDEX (PRIMARY)"
}

// maxKeys is the most keys for one byKey.
const maxKeys = 250

// write runs f in a transaction on a control connection.
func (m *manager) write(ctx context.Context, f func(tx *sql.Tx) error) error {
	return m.options.writeHook(func() error {
		tx, err := m.control.BeginTx(ctx, nil)
		if err != nil {
			return err
		}
		defer func() { _ = tx.Rollback() }()
		if err := f(tx); err != nil {
			return err
		}
		return tx.Commit()
	})
}

// snapshot is the state of one id, as one query has read it.
type snapshot struct {
	sqlbranch.View
	floor  rpc.Attempt
	result int // the size of the result in the row
}

// loadState returns the snapshot of ref.ID, after completing any interrupted rollback or fold.
func (m *manager) loadState(ctx context.Context, ref resource.Ref) (s snapshot, err error) {
	for {
		// Skip XA RECOVER if this process has prepared the branch. If another has settled it, the next XA statement
		// fails and the branch is dropped from m.sessions.
		held := []resource.Ref{ref}
		if !m.sessions.has(ref) {
			// The list comes first: the entry proves a commit that happens in between.
			if held, err = m.ownRefs(ctx, ref.ID); err != nil {
				return s, err
			}
		}
		if s, err = m.read(ctx, ref.ID, held); err != nil {
			return s, err
		}
		switch {
		case s.RollbackStarted:
			err = m.undo(ctx, s.Branch)
		case s.NeedsFold:
			err = m.fold(ctx, ref.ID)
		default:
			return s, nil
		}
		if err != nil {
			return s, err
		}
	}
}

// read returns the snapshot of id, given its prepared branches.
func (m *manager) read(ctx context.Context, id string, held []resource.Ref) (s snapshot, err error) {
	var entry, overlay []byte
	err = m.control.QueryRowContext(ctx, "SELECT p.floor_generation, p.floor_term, p.floor_sequence, e.body, COALESCE(LENGTH(e.result), 0), o.body"+
		" FROM concordat_participant p"+
		" LEFT JOIN concordat_entry e ON e.participant = p.name AND e.id = ?"+
		" LEFT JOIN concordat_overlay o ON o.participant = p.name AND o.id = ?"+
		" WHERE p.name = ?", id, id, m.options.Name).
		Scan(&s.floor.Generation, &s.floor.Term, &s.floor.Sequence, &entry, &s.result, &overlay)
	if err == nil {
		s.View, err = sqlbranch.Decode(id, entry, overlay, held...)
	}
	return s, err
}

// update locks the entry of id and calls change. If that returns true, it stores the entry and deletes the
// overlay.
func (m *manager) update(ctx context.Context, id string, change func(s sqlbranch.View) (resource.JournalEntry, bool)) error {
	return m.write(ctx, func(tx *sql.Tx) error { return m.updateIn(ctx, tx, id, change) })
}

func (m *manager) updateIn(ctx context.Context, tx *sql.Tx, id string, change func(s sqlbranch.View) (resource.JournalEntry, bool)) error {
	// Insert first, because FOR UPDATE does not lock a missing row.
	_, err := tx.ExecContext(ctx, "INSERT INTO concordat_entry (participant, id, body) VALUES (?, ?, '') ON DUPLICATE KEY UPDATE id = VALUES(id)",
		m.options.Name, id)
	if err != nil {
		return err
	}
	var entry, overlay []byte
	err = tx.QueryRowContext(ctx, "SELECT e.body, o.body FROM concordat_entry e LEFT JOIN concordat_overlay o USING (participant, id)"+
		" WHERE e.participant = ? AND e.id = ? FOR UPDATE", m.options.Name, id).Scan(&entry, &overlay)
	if err != nil {
		return err
	}
	s, err := sqlbranch.Decode(id, entry, overlay)
	if err != nil {
		return err
	}
	next, changed := change(s)
	if !changed {
		next = s.Row
	}
	if next.IsZero() {
		_, err = tx.ExecContext(ctx, "DELETE FROM concordat_entry WHERE participant = ? AND id = ?", m.options.Name, id)
	} else if changed {
		_, err = tx.ExecContext(ctx, "UPDATE concordat_entry SET body = ?, result = NULL WHERE participant = ? AND id = ?",
			sqlbranch.EncodeEntry(next), m.options.Name, id)
	}
	if err != nil || !changed || s.Overlay == nil {
		return err
	}
	_, err = tx.ExecContext(ctx, "DELETE FROM concordat_overlay WHERE participant = ? AND id = ?", m.options.Name, id)
	return err
}

// fold merges the overlay into the entry. It gets the entry lock only if the branch is gone.
func (m *manager) fold(ctx context.Context, id string) error {
	return m.update(ctx, id, func(s sqlbranch.View) (resource.JournalEntry, bool) { return s.Entry, s.NeedsFold })
}

var errChanged = participant.Transient(errors.New("another process changed the branch concurrently"))

// replaceOverlay stores the overlay of a prepared branch. It returns errChanged unless the stored one is still old.
func (m *manager) replaceOverlay(ctx context.Context, old *sqlbranch.Overlay, next sqlbranch.Overlay) error {
	return m.write(ctx, func(tx *sql.Tx) error { return m.replaceOverlayIn(ctx, tx, old, next) })
}

func (m *manager) replaceOverlayIn(ctx context.Context, tx *sql.Tx, old *sqlbranch.Overlay, next sqlbranch.Overlay) error {
	if old == nil {
		_, err := tx.ExecContext(ctx, "INSERT INTO concordat_overlay (participant, id, body) VALUES (?, ?, ?)", m.options.Name, next.Branch.ID, next.Encode())
		if errorNumber(err) == errDuplicateKey {
			return errChanged
		}
		return err
	}
	r, err := tx.ExecContext(ctx, "UPDATE concordat_overlay SET body = ? WHERE participant = ? AND id = ? AND body = ?",
		next.Encode(), m.options.Name, next.Branch.ID, old.Encode())
	if err != nil {
		return err
	}
	if found, err := r.RowsAffected(); err != nil || found == 0 {
		return errors.Join(err, errChanged)
	}
	return nil
}

// dirtyRow holds the columns that a running or prepared branch has written to its entry row.
type dirtyRow struct {
	branch  resource.Ref
	session uint64
	result  []byte
}

// readUncommitted returns the latest version of the entry row, committed or not.
func (m *manager) readUncommitted(ctx context.Context, id string) (row dirtyRow, err error) {
	tx, err := m.control.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelReadUncommitted})
	if err != nil {
		return row, err
	}
	defer func() { _ = tx.Rollback() }()
	var branch []byte
	err = tx.QueryRowContext(ctx, "SELECT branch, session, result FROM concordat_entry WHERE participant = ? AND id = ?", m.options.Name, id).
		Scan(&branch, &row.session, &row.result)
	if errors.Is(err, sql.ErrNoRows) {
		return row, nil
	}
	row.branch = m.parseBranch(id, branch)
	return row, err
}

// branchName returns the value of the branch column: bqual followed by gtrid.
func (m *manager) branchName(ref resource.Ref) []byte {
	global, branch := m.owner.Load().XID(ref)
	return slices.Concat(branch, global)
}

// parseBranch reverses branchName. It returns the zero Ref if no branch has written the row.
func (m *manager) parseBranch(id string, name []byte) resource.Ref {
	at := max(0, len(name)-len(id)-fsm.DigestBytes)
	ref, _ := m.owner.Load().ParseXID(name[at:], name[:at])
	return ref
}
