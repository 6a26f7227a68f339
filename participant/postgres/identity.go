package postgres

import (
	"context"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
)

const sqlIdentity = `SELECT incarnation, cluster_id, generation, term, floor FROM concordat.participant WHERE name = $1`

// Identity returns the stored incarnation and binding.
func (s *store) Identity(ctx context.Context) (id resource.Identity, err error) {
	err = s.withControl(ctx, func(conn *pgx.Conn) (err error) {
		id, err = s.readIdentity(ctx, conn, "")
		return err
	})
	if c := id.Binding.ClusterID; err == nil && c != "" {
		s.cluster.Store(&c)
	}
	return id, err
}

// readIdentity reads the participant's row; lock may be FOR UPDATE.
func (s *store) readIdentity(ctx context.Context, conn *pgx.Conn, lock string) (resource.Identity, error) {
	id := resource.Identity{Kind: "postgres"}
	b := &id.Binding
	var floor []byte
	err := conn.QueryRow(ctx, sqlIdentity+" "+lock, s.options.Name).Scan(&id.Incarnation, &b.ClusterID, &b.Generation, &b.Term, &floor)
	if errors.Is(err, pgx.ErrNoRows) {
		return id, sqlbranch.ErrIncarnation
	}
	if err == nil {
		b.Floor, err = sqlbranch.DecodeAttempt(floor)
	}
	return id, wrap("read the participant's row", err)
}

// Bind makes a new Binding durable, and lets applications prepare branches under it.
func (s *store) Bind(ctx context.Context, b resource.Binding) error {
	return s.bind(ctx, b, func(pgx.Tx) error { return nil })
}

// bind implements Bind. It runs its last argument in the same transaction, while the participant's row is locked.
func (s *store) bind(ctx context.Context, b resource.Binding, also func(pgx.Tx) error) error {
	bind := func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, sqlLockForWriting("concordat.participant")); err != nil {
			return err
		}
		old, err := s.readIdentity(ctx, tx.Conn(), "FOR UPDATE")
		if err != nil {
			return err
		}
		published, err := s.deriveOwner(ctx, tx)
		if err != nil {
			return err
		}

		if b, err = old.Binding.Raise(b); err != nil {
			return err
		}
		if b != old.Binding {
			_, err = tx.Exec(ctx, `UPDATE concordat.participant SET cluster_id = $2, generation = $3, term = $4, floor = $5 WHERE name = $1`,
				s.options.Name, b.ClusterID, int64(b.Generation), b.Term, sqlbranch.EncodeAttempt(b.Floor))
			if err != nil {
				return err
			}
		}
		if err := also(tx); err != nil {
			return err
		}
		return s.publishOwner(ctx, tx, published)
	}
	return s.withControl(ctx, func(conn *pgx.Conn) error {
		err := s.options.writeHook(func() error { return pgx.BeginFunc(ctx, conn, bind) })
		if err == nil {
			s.cluster.Store(&b.ClusterID)
		}
		return err
	})
}

// Reset deletes a participant that no cluster will call again: it rolls back its prepared branches,
// whatever their decision was, and deletes its journal and identity. The Store must then be closed.
func (s *store) Reset(ctx context.Context) error {
	census, err := s.Census(ctx)
	if err != nil {
		return err
	}

	var ours []string // their names need no escaping
	for _, p := range census.GetPrepared() {
		if p.GetOwner() == sqlbranch.Ours {
			ours = append(ours, p.GetName())
		}
	}
	roles := map[string]roleID{}
	err = s.withControl(ctx, func(conn *pgx.Conn) error {
		rows, _ := conn.Query(ctx, sqlPreparers, ours) // collectMap returns the error
		return collectMap(roles)(rows)
	})
	if err != nil {
		return wrap("list the prepared transactions", err)
	}

	for name, role := range roles {
		err := s.settlers.AcquireFunc(ctx, func(conn *pgxpool.Conn) error {
			return s.finishAs(ctx, conn.Conn(), role, sqlbranch.Rollback, "'"+name+"'")
		})
		if err != nil {
			return wrap("roll back "+name, err)
		}
	}
	return s.withControl(ctx, func(conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, `WITH e AS (DELETE FROM concordat.entry WHERE participant = $1), o AS (DELETE FROM concordat.overlay WHERE participant = $1),
	m AS (DELETE FROM concordat.marker WHERE participant = $1), w AS (DELETE FROM concordat.owner WHERE participant = $1)
DELETE FROM concordat.participant WHERE name = $1`, s.options.Name)
		return wrap("delete the journal", err)
	})
}

// ownerRow is what applications read from concordat.owner to name their branches (A1).
type ownerRow struct{ owner, instance string }

// deriveOwner computes the ownerRow from the participant's row, which tx has locked. It is zero before the first admission.
func (s *store) deriveOwner(ctx context.Context, tx pgx.Tx) (ownerRow, error) {
	var cluster, instance string
	owner := receipt.Owner{Participant: receipt.Digest(s.options.Name)}
	err := tx.QueryRow(ctx, `SELECT cluster_id, generation, epoch, instance FROM concordat.participant WHERE name = $1`, s.options.Name).
		Scan(&cluster, &owner.Generation, &owner.Epoch, &instance)
	if err != nil || owner.Epoch == 0 {
		return ownerRow{}, err
	}
	owner.Cluster = receipt.Digest(cluster)
	return ownerRow{owner.String(), instance}, nil
}

// publishOwner updates concordat.owner if tx has changed the values from which it is derived. Prepared branches hold
// locks on that table, so a new term or watermark must not even read it (P17).
func (s *store) publishOwner(ctx context.Context, tx pgx.Tx, published ownerRow) error {
	current, err := s.deriveOwner(ctx, tx)
	if err != nil || current == published {
		return err
	}
	_, err = tx.Exec(ctx, `INSERT INTO concordat.owner (participant, owner, instance) VALUES ($1, $2, $3)
ON CONFLICT (participant) DO UPDATE SET owner = excluded.owner, instance = excluded.instance`, s.options.Name, current.owner, current.instance)
	return err
}
