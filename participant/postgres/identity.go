package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/rpc/receipt"
)

const sqlIdentity = `SELECT incarnation, cluster_id, generation, term, floor FROM concordat.participant WHERE name = $1`

// Identity returns the stored incarnation and binding.
func (s *store) Identity(ctx context.Context) (id resource.Identity, err error) {
	err = s.withControl(ctx, func(conn *pgx.Conn) (err error) {
		if id, err = s.readIdentity(ctx, conn, ""); err != nil {
			return err
		}
		return s.followDoubt(ctx, conn) // an agent inside a node reads its identity several times a second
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
		return id, s.errRowDeleted()
	}
	if err == nil {
		b.Floor, err = sqlbranch.DecodeAttempt(floor)
	}
	return id, wrap("read the participant's row", err)
}

// Bind makes a new Binding durable, and lets applications prepare branches under it.
func (s *store) Bind(ctx context.Context, b resource.Binding) error {
	bind := func(tx pgx.Tx) error {
		old, err := s.readIdentity(ctx, tx.Conn(), "FOR UPDATE")
		if err != nil {
			return err
		}
		if b, err = old.Binding.Raise(b); err != nil {
			return err
		}
		_, err = tx.Exec(ctx, `UPDATE concordat.participant SET cluster_id = $2, generation = $3, term = $4, floor = $5 WHERE name = $1`,
			s.options.Name, b.ClusterID, int64(b.Generation), b.Term, sqlbranch.EncodeAttempt(b.Floor))
		if err != nil {
			return err
		}
		return s.storeOwner(ctx, tx, s.incarnation)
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
	for _, p := range census.GetPrepared() {
		if p.GetOwner() != sqlbranch.Ours { // the name of ours needs no escaping
			continue
		}
		err := s.settlers.AcquireFunc(ctx, func(conn *pgxpool.Conn) error {
			return s.finishAs(ctx, conn.Conn(), p.GetUser(), sqlbranch.Rollback, "'"+p.GetName()+"'")
		})
		if err != nil {
			return wrap("roll back "+p.GetName(), err)
		}
	}
	return s.withControl(ctx, func(conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, `WITH e AS (DELETE FROM concordat.entry WHERE participant = $1), o AS (DELETE FROM concordat.overlay WHERE participant = $1),
	m AS (DELETE FROM concordat.marker WHERE participant = $1)
DELETE FROM concordat.participant WHERE name = $1`, s.options.Name)
		return wrap("delete the journal", err)
	})
}

// storeOwner derives the owner of new application branches from the participant's row, which tx has locked (A1). It
// does nothing while the row's incarnation waits for the cluster, unless that is the incarnation accepted.
func (s *store) storeOwner(ctx context.Context, tx pgx.Tx, accepted string) error {
	var cluster string
	owner := receipt.Owner{Participant: receipt.Digest(s.options.Name)}
	err := tx.QueryRow(ctx, `SELECT cluster_id, generation, epoch FROM concordat.participant WHERE name = $1`, s.options.Name).Scan(&cluster, &owner.Generation, &owner.Epoch)
	if err != nil {
		return err
	}
	owner.Cluster = receipt.Digest(cluster)
	_, err = tx.Exec(ctx, `UPDATE concordat.participant SET owner = $2 WHERE name = $1 AND (owner IS NOT NULL OR incarnation = $3)`, s.options.Name, owner.String(), accepted)
	return err
}

// readInstance records which instance conn reached. If that is not the bound one and cannot be accepted without an
// operator, it logs an error.
func (s *store) readInstance(ctx context.Context, conn *pgx.Conn) error {
	if instance, isOlderCopy := conn.PgConn().CustomData()[olderCopyKey].(string); isOlderCopy {
		return s.reportOlderCopy(ctx, conn, instance)
	}

	// The schema may have been upgraded or replaced since Open.
	if err := pgschema.Verify(ctx, conn); err != nil {
		return err
	}

	seen := s.witness.load() // before the query, so that the row is at least as new
	var known, found string
	var epoch int
	err := conn.QueryRow(ctx, `SELECT epoch, instance, `+sqlInstance+` FROM concordat.participant WHERE name = $1`, s.options.Name).Scan(&epoch, &known, &found)
	if err != nil {
		return fmt.Errorf("identify the database instance: %w", err)
	}
	bound, doubt := known, "replication is not declared synchronous"
	if strings.HasPrefix(known, doubted) {
		doubt = "an endpoint has refused it before"
	} else if known != found && s.options.SynchronousReplication {
		if bound, doubt, err = s.acceptPromotion(ctx, conn, seen, known, found); err != nil {
			return fmt.Errorf("accept a promoted standby: %w", err)
		}
	}

	acceptedWithoutOperator := known == found && precedes(seen.instance, found) && epoch == seen.epoch
	if acceptedWithoutOperator && s.options.SynchronousReplication {
		doubt = lacksBranch
		if bound, err = s.reviewPromotion(ctx, conn, seen, found); err != nil {
			return fmt.Errorf("check a promoted standby: %w", err)
		}
	}

	changed := s.setInstances(found, bound)
	s.witness.inEpoch(found, epoch)
	switch {
	case bound != found && (changed || bound != known):
		s.options.Logger.Error("the database instance changed (restore or failover): prepared branches can be committed, "+
			"but new branches and rollbacks are rejected until an operator accepts the instance",
			"participant", s.options.Name, "known", known, "found", found, "reason", doubt)
	case bound != known && changed:
		s.options.Logger.Warn("accepted a promoted standby, because replication is declared synchronous",
			"participant", s.options.Name, "known", known, "found", found)
	}
	return nil
}

// setInstances records the current and the bound instance. After a change, it drops the xids and the connections of
// the former instance, which may still be running.
func (s *store) setInstances(now, bound string) (changed bool) {
	if now == bound {
		s.witness.bound(now)
	}
	former, _ := s.instances.Load()
	if changed = s.instances.Store(now, bound); changed && former != "" {
		s.prepared.Clear()
		for _, pool := range s.pools() {
			pool.Reset()
		}
	}
	return changed
}

// Instance returns the instance that the newest connection reached and the one that the data is bound to.
func (s *store) Instance() (now, bound string) { return s.instances.Load() }

// AcceptInstance binds the data to instance, and raises the epoch if that is a change (A7). It returns
// sqldb.ErrInstance unless instance is the current one.
func (s *store) AcceptInstance(ctx context.Context, instance string) error {
	accept := func(tx pgx.Tx) error {
		tag, err := tx.Exec(ctx, `UPDATE concordat.participant SET instance = $2, epoch = epoch + (instance <> $2)::int WHERE name = $1 AND $2 = `+sqlInstance,
			s.options.Name, instance)
		if err != nil || tag.RowsAffected() == 0 {
			return cmp.Or(err, sqldb.ErrInstance)
		}
		return s.storeOwner(ctx, tx, "")
	}
	return s.withControl(ctx, func(conn *pgx.Conn) error {
		return s.options.writeHook(func() error {
			err := pgx.BeginFunc(ctx, conn, accept)
			if err == nil {
				s.setInstances(instance, instance)
			}
			return err
		})
	})
}

// checkInstance returns a transient error if the instance changed and has not been accepted.
func (s *store) checkInstance() error {
	return s.instances.Check(s.options.Name, func() error {
		return s.withControlTimeout(s.readInstance)
	})
}
