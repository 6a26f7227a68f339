package mysql

import (
	"cmp"
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"maps"
	"slices"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
)

// enroll creates the participant's row if it is missing.
func (m *manager) enroll(ctx context.Context) error {
	id, err := m.Identity(ctx)
	missing := errors.Is(err, sqlbranch.ErrIncarnation)
	if missing {
		var unlock func()
		if unlock, err = m.checkName(ctx); err == nil {
			defer unlock()
		}
	}
	if err == nil && missing {
		err = m.options.writeHook(func() error {
			return execOn(ctx, m.control, "INSERT INTO concordat_participant (name, incarnation) VALUES (?, ?) ON DUPLICATE KEY UPDATE name = name", m.options.Name, rand.Text())
		})
		if err == nil {
			id, err = m.Identity(ctx)
		}
	}
	m.incarnation = id.Incarnation
	m.setOwner(id.Binding.ClusterID)
	return err
}

// checkCluster applies Options.ClusterID.
func (m *manager) checkCluster(ctx context.Context) error {
	clusters, err := pairs(ctx, m.control, "SELECT name, cluster_id FROM concordat_participant")
	if err != nil {
		return err
	}
	return sqlbranch.CheckCluster(m.options.Name, m.options.ClusterID, clusters)
}

// checkName applies sqlbranch.CheckName under a lock, so that of two agents with different names, only one becomes the
// database's first participant. If it succeeds, the caller adds the participant and calls unlock.
func (m *manager) checkName(ctx context.Context) (unlock func(), err error) {
	conn, err := m.control.Conn(ctx)
	if err != nil {
		return nil, err
	}
	lock := m.server.Role() + ":name"
	release := func() {
		_ = execOn(context.WithoutCancel(ctx), conn, "DO RELEASE_LOCK(?)", lock) // it fails if the session has ended, and with it the lock
		_ = conn.Close()
	}

	var locked bool
	var participants map[string]string
	if err = conn.QueryRowContext(ctx, "SELECT GET_LOCK(?, 5) IS TRUE", lock).Scan(&locked); err == nil && !locked {
		err = participant.Transient(errors.New("another agent is adding its participant to the database"))
	}
	if err == nil {
		participants, err = pairs(ctx, conn, "SELECT name, cluster_id FROM concordat_participant")
	}
	if err = cmp.Or(err, sqlbranch.CheckName(m.options.Name, slices.Collect(maps.Keys(participants)))); err != nil {
		release()
		return nil, err
	}
	return release, nil
}

// Identity reads the participant's row.
func (m *manager) Identity(ctx context.Context) (resource.Identity, error) {
	id, err := m.readIdentity(ctx, m.control, "")
	return id, wrap("identity", err)
}

// readIdentity reads the participant's row; lock may be FOR UPDATE.
func (m *manager) readIdentity(ctx context.Context, db querier, lock string) (resource.Identity, error) {
	id := resource.Identity{Kind: m.server.kind()}
	b := &id.Binding
	err := db.QueryRowContext(ctx, "SELECT incarnation, cluster_id, generation, term, floor_generation, floor_term, floor_sequence"+
		" FROM concordat_participant WHERE name = ? "+lock, m.options.Name).
		Scan(&id.Incarnation, &b.ClusterID, &b.Generation, &b.Term, &b.Floor.Generation, &b.Floor.Term, &b.Floor.Sequence)
	return id, explainMissingRow(err)
}

// explainMissingRow converts the error of a query for the participant's row.
func explainMissingRow(err error) error {
	if errors.Is(err, sql.ErrNoRows) {
		return sqlbranch.ErrIncarnation
	}
	return err
}

// Bind makes a newer binding durable, and lets applications begin branches under it.
func (m *manager) Bind(ctx context.Context, b resource.Binding) error {
	err := m.write(ctx, func(tx *sql.Tx) error {
		if err := m.bind(ctx, tx, b); err != nil {
			return err
		}
		return m.publish(ctx, tx)
	})
	if err == nil {
		m.setOwner(b.ClusterID)
	}
	return wrap("bind", err)
}

// bind stores b, unless the stored binding is newer.
func (m *manager) bind(ctx context.Context, tx *sql.Tx, b resource.Binding) error {
	id, err := m.readIdentity(ctx, tx, "FOR UPDATE")
	if err != nil {
		return err
	}
	if b, err = id.Binding.Raise(b); err != nil {
		return err
	}
	return execOn(ctx, tx, "UPDATE concordat_participant SET cluster_id = ?, generation = ?, term = ?,"+
		" floor_generation = ?, floor_term = ?, floor_sequence = ? WHERE name = ?",
		b.ClusterID, b.Generation, b.Term, b.Floor.Generation, b.Floor.Term, b.Floor.Sequence, m.options.Name)
}

// Reset deletes a participant that no cluster will call again: it rolls back its prepared branches,
// whatever their decision was, and deletes its journal and identity. The manager must then be closed.
func (m *manager) Reset(ctx context.Context) error {
	census, err := m.Census(ctx)
	if err != nil {
		return err
	}
	for _, p := range census.GetPrepared() {
		if p.GetOwner() == sqlbranch.Ours {
			if err := execOn(ctx, m.control, "XA ROLLBACK "+p.GetName()); err != nil && errorNumber(err) != errXARolledBack {
				return wrap("roll back "+p.GetName(), err)
			}
		}
	}
	return wrap("delete the journal", m.write(ctx, func(tx *sql.Tx) error {
		all := []string{
			"concordat_entry WHERE participant", "concordat_overlay WHERE participant", "concordat_participant WHERE name",
			"concordat_owner WHERE participant", "concordat_marker WHERE participant",
		}
		for _, rows := range all {
			if err := execOn(ctx, tx, "DELETE FROM "+rows+" = ?", m.options.Name); err != nil {
				return err
			}
		}
		return nil
	}))
}
