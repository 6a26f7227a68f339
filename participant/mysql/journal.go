package mysql

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
)

// querier is a *sql.DB, *sql.Conn or *sql.Tx.
type querier interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

func execOn(ctx context.Context, db querier, statement string, args ...any) error {
	_, err := db.ExecContext(ctx, statement, args...)
	return err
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

// mapping maps the first column of a query to the second.
func mapping[V any](ctx context.Context, db querier, query string, args ...any) (map[string]V, error) {
	found := map[string]V{}
	var key string
	var value V
	return found, each(ctx, db, query, []any{&key, &value}, func() error {
		found[key] = value
		return nil
	}, args...)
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

// byKey returns a FROM clause that joins table with a derived table of the keys, whose column is named "wanted". This
// forces a primary key lookup for each row. With an IN list, the server might scan the table instead, and block on a
// row that a prepared branch has locked.
func byKey(table string, keys []string) string {
	rows := make([]string, len(keys))
	for i, key := range keys {
		rows[i] = fmt.Sprintf("SELECT X'%x' AS wanted", key)
	}
	return " FROM (" + strings.Join(rows, " UNION ALL ") + ") AS list STRAIGHT_JOIN " + table + " FORCE INDEX (PRIMARY)"
}

// maxKeys is the maximum number of keys to pass to byKey.
const maxKeys = 250

// beginner is a *sql.DB or *sql.Conn.
type beginner interface {
	BeginTx(ctx context.Context, options *sql.TxOptions) (*sql.Tx, error)
}

// transact runs f in a transaction.
func transact(ctx context.Context, db beginner, level sql.IsolationLevel, f func(tx *sql.Tx) error) error {
	tx, err := db.BeginTx(ctx, &sql.TxOptions{Isolation: level})
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()
	if err := f(tx); err != nil {
		return err
	}
	return tx.Commit()
}

// write runs f in a transaction on a control connection.
func (m *manager) write(ctx context.Context, f func(tx *sql.Tx) error) error {
	return m.options.writeHook(func() error { return transact(ctx, m.control, sql.LevelDefault, f) })
}

// snapshot is the state of one id, as read by a single query.
type snapshot struct {
	sqlbranch.View
	floor  rpc.Attempt
	result int  // the size of the result in the row
	closed bool // the server takes no new branches
}

// loadState returns the snapshot of ref.ID, after completing any interrupted rollback or fold.
func (m *manager) loadState(ctx context.Context, ref resource.Ref) (s snapshot, err error) {
	for {
		// Skip XA RECOVER if this process has prepared the branch. If another has settled it, the next XA statement
		// fails and the branch is dropped from m.preparedHere.
		held := []resource.Ref{ref}
		if !m.preparedHere.has(ref) {
			// List the prepared branches before reading the entry. If a branch commits in between, the entry then shows
			// the commit.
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
func (m *manager) read(ctx context.Context, id string, held []resource.Ref) (snapshot, error) {
	return m.readWith(ctx, id, held, "")
}

// readWith is like read, but also scans additional columns into dest in the same round trip. columns begins with a comma.
func (m *manager) readWith(ctx context.Context, id string, held []resource.Ref, columns string, dest ...any) (s snapshot, err error) {
	var entry, overlay []byte
	dest = append([]any{&s.floor.Generation, &s.floor.Term, &s.floor.Sequence, &entry, &s.result, &overlay, &s.closed}, dest...)
	err = m.control.QueryRowContext(ctx, "SELECT p.floor_generation, p.floor_term, p.floor_sequence, e.body, COALESCE(LENGTH(e.result), 0), o.body, (w.closed = w.instance) IS TRUE"+
		columns+" FROM concordat_participant p"+
		" LEFT JOIN concordat_owner w ON w.participant = p.name"+
		" LEFT JOIN concordat_entry e ON e.participant = p.name AND e.id = ?"+
		" LEFT JOIN concordat_overlay o ON o.participant = p.name AND o.id = ?"+
		" WHERE p.name = ?", id, id, m.options.Name).Scan(dest...)
	if err == nil {
		s.View, err = sqlbranch.Decode(id, entry, overlay, held...)
	}
	return s, err
}

// update locks the entry of id, replaces it with the result of change, and deletes the overlay. It gets the lock only
// if no branch of id is running or prepared.
func (m *manager) update(ctx context.Context, tx *sql.Tx, id string, change func(merged resource.JournalEntry) resource.JournalEntry) error {
	// Insert first, because FOR UPDATE does not lock a missing row.
	err := execOn(ctx, tx, "INSERT INTO concordat_entry (participant, id, body) VALUES (?, ?, '') ON DUPLICATE KEY UPDATE id = VALUES(id)",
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
	if next := change(s.Entry); next.IsZero() {
		err = execOn(ctx, tx, "DELETE FROM concordat_entry WHERE participant = ? AND id = ?", m.options.Name, id)
	} else {
		err = execOn(ctx, tx, "UPDATE concordat_entry SET body = ?, result = NULL WHERE participant = ? AND id = ?",
			sqlbranch.EncodeEntry(next), m.options.Name, id)
	}
	if err != nil || s.Overlay == nil {
		return err
	}
	return execOn(ctx, tx, "DELETE FROM concordat_overlay WHERE participant = ? AND id = ?", m.options.Name, id)
}

// fold merges the overlay into the entry, and clears the result.
func (m *manager) fold(ctx context.Context, id string) error {
	return m.write(ctx, func(tx *sql.Tx) error {
		return m.update(ctx, tx, id, func(merged resource.JournalEntry) resource.JournalEntry { return merged })
	})
}

var errChanged = participant.Transient(errors.New("another process changed the branch concurrently"))

// replaceOverlay stores the overlay of a prepared branch. It returns errChanged unless the stored one still equals old.
func (m *manager) replaceOverlay(ctx context.Context, tx *sql.Tx, old *sqlbranch.Overlay, next sqlbranch.Overlay) error {
	if old == nil {
		err := execOn(ctx, tx, "INSERT INTO concordat_overlay (participant, id, body) VALUES (?, ?, ?)", m.options.Name, next.Branch.ID, next.Encode())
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
	branch  resource.Ref // zero if no branch has written the row
	session uint64
	result  []byte
}

// readUncommitted returns the latest version of the entry row, committed or not.
func (m *manager) readUncommitted(ctx context.Context, id string) (row dirtyRow, err error) {
	var name []byte // see branchName
	err = transact(ctx, m.control, sql.LevelReadUncommitted, func(tx *sql.Tx) error {
		return tx.QueryRowContext(ctx, "SELECT branch, session, result FROM concordat_entry WHERE participant = ? AND id = ?", m.options.Name, id).
			Scan(&name, &row.session, &row.result)
	})
	if errors.Is(err, sql.ErrNoRows) {
		return row, nil
	}
	row.branch = m.parseBranchName(name)
	return row, err
}

// branchName returns the value of the branch column: bqual followed by gtrid.
func (m *manager) branchName(ref resource.Ref) []byte {
	global, branch := m.owner.Load().XID(ref)
	return slices.Concat(branch, global)
}

// parseBranchName reverses branchName. The result is zero unless name is that of one of our branches.
func (m *manager) parseBranchName(name []byte) resource.Ref {
	at := min(len(name), sqlbranch.BqualBytes)
	branch, _ := m.owner.Load().ParseXID(name[at:], name[:at])
	return branch
}
