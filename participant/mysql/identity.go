package mysql

import (
	"cmp"
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
)

// enroll creates the participant's row if it is missing, and applies Options.NewIncarnation.
func (m *manager) enroll(ctx context.Context) error {
	id, err := m.Identity(ctx)
	missing := errors.Is(err, sql.ErrNoRows)
	if missing {
		var unlock func()
		if unlock, err = m.checkName(ctx); err == nil {
			defer unlock()
		}
	}
	if renew := m.options.NewIncarnation; err == nil && (missing || renew) {
		err = m.options.writeHook(func() error {
			return execOn(ctx, m.control, "INSERT INTO concordat_participant (name, incarnation) VALUES (?, ?)"+
				" ON DUPLICATE KEY UPDATE incarnation = IF(?, VALUES(incarnation), incarnation), epoch = epoch + ?, accepted = accepted AND NOT ?",
				m.options.Name, rand.Text(), renew, renew, renew)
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
	return id, err
}

// Bind makes a newer binding durable, and lets applications begin branches under it.
func (m *manager) Bind(ctx context.Context, b resource.Binding) error {
	err := m.write(ctx, func(tx *sql.Tx) error {
		if err := m.bind(ctx, tx, b); err != nil {
			return err
		}
		// The leader has accepted the incarnation that Open read. Another process may have replaced it.
		err := execOn(ctx, tx, "UPDATE concordat_participant SET accepted = TRUE WHERE name = ? AND incarnation = ?", m.options.Name, m.incarnation)
		if err != nil {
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

// sqlIdentify returns the session id and a value that distinguishes this server's data from a copy. MySQL has
// @@server_uuid, which backups omit. MariaDB's @@server_uid depends only on machine and port, so the query adds
// the creation time of a table file, in UTC. Only MariaDB executes /*M! … */, and only MySQL /*!80000 … */.
// The name of the database distinguishes a copy on the same server.
func (s server) sqlIdentify() string {
	return fmt.Sprintf("/*M! SET STATEMENT time_zone = '+00:00' FOR */ SELECT CONCAT_WS(' ', CONNECTION_ID(), '%s' /*M!101101 , @@server_uid */"+
		" /*M! , @@datadir, (SELECT create_time FROM information_schema.tables WHERE table_schema = _utf8 X'%x' AND table_name = 'concordat_participant') */"+
		" /*!80000 , @@server_uuid */)", s.Role(), s.Journal())
}

// identify records the session id of c and which server it reached.
func (m *manager) identify(ctx context.Context, c *conn) error {
	text, err := c.queryText(ctx, m.server.sqlIdentify())
	if err != nil {
		return fmt.Errorf("identify the server: %w", err)
	}
	id, server, _ := strings.Cut(text, " ")
	m.instances.Store(server, "")
	c.instance = server
	c.session, err = strconv.ParseUint(id, 10, 64)
	return err
}

// bindInstance loads the bound instance. New data is bound to the current server.
func (m *manager) bindInstance(ctx context.Context) error {
	if err := m.readBoundInstance(ctx); err != nil {
		return err
	}
	if now, bound := m.Instance(); bound == "" {
		return m.AcceptInstance(ctx, now)
	}
	return nil // if they differ, the runtime alerts
}

func (m *manager) readBoundInstance(ctx context.Context) error {
	var bound string
	err := m.control.QueryRowContext(ctx, "SELECT instance FROM concordat_participant WHERE name = ?", m.options.Name).Scan(&bound)
	if err == nil {
		m.instances.Store("", bound)
	}
	return err
}

// checkInstance returns an error while the server is not accepted.
func (m *manager) checkInstance(ctx context.Context) error {
	return m.instances.Check(m.options.Name, func() error { return m.readBoundInstance(ctx) })
}

// Instance returns the server that the newest connection reached and the one that the data is bound to.
func (m *manager) Instance() (now, bound string) { return m.instances.Load() }

// AcceptInstance binds the data to instance. It returns sqldb.ErrInstance unless that is the current one.
func (m *manager) AcceptInstance(ctx context.Context, instance string) error {
	if now, _ := m.Instance(); instance != now {
		return sqldb.ErrInstance
	}
	err := m.write(ctx, func(tx *sql.Tx) error {
		err := execOn(ctx, tx, "UPDATE concordat_participant SET epoch = epoch + (instance NOT IN ('', ?)), instance = ? WHERE name = ?",
			instance, instance, m.options.Name)
		if err != nil {
			return err
		}
		return m.publish(ctx, tx)
	})
	if err == nil {
		err = m.readBoundInstance(ctx)
	}
	return wrap("accept the instance", err)
}
