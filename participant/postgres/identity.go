package postgres

import (
	"context"
	"errors"
	"fmt"
	"strconv"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/sqlbranch"
)

const sqlIdentity = `SELECT incarnation, cluster_id, generation, term::text, floor FROM concordat.participant WHERE name = $1`

// instances holds the server instance that the data is bound to and the one that the newest connection reached.
type instances struct{ known, found string }

// Identity returns the stored incarnation and binding.
func (s *Store) Identity(ctx context.Context) (participant.Identity, error) {
	id := participant.Identity{Kind: "postgres"}
	err := s.withControl(ctx, func(conn *pgx.Conn) (err error) {
		id.Incarnation, id.Binding, err = s.binding(ctx, conn, "")
		return err
	})
	if err != nil {
		return participant.Identity{}, err
	}
	if c := id.Binding.ClusterID; c != "" {
		s.cluster.Store(&c)
	}
	return id, nil
}

// binding reads the participant's row; lock may be FOR UPDATE.
func (s *Store) binding(ctx context.Context, q querier, lock string) (incarnation string, b participant.Binding, err error) {
	var generation int64
	var term string
	var floor []byte
	err = q.QueryRow(ctx, sqlIdentity+" "+lock, s.options.Name).Scan(&incarnation, &b.ClusterID, &generation, &term, &floor)
	if errors.Is(err, pgx.ErrNoRows) {
		return "", b, fmt.Errorf("the row of participant %s was deleted from concordat.participant", s.options.Name)
	}
	if err != nil {
		return "", b, fmt.Errorf("read the participant's row: %w", err)
	}
	b.Generation = uint32(generation)
	if b.Term, err = strconv.ParseUint(term, 10, 64); err != nil {
		return "", b, fmt.Errorf("the participant's row: term %q: %w", term, err)
	}
	if b.Floor, err = sqlbranch.DecodeAttempt(floor); err != nil {
		return "", b, fmt.Errorf("the participant's row: floor %x: %w", floor, err)
	}
	return incarnation, b, nil
}

// Bind makes a new Binding durable.
func (s *Store) Bind(ctx context.Context, b participant.Binding) error {
	bind := func(tx pgx.Tx) error {
		_, old, err := s.binding(ctx, tx, "FOR UPDATE")
		if err != nil {
			return err
		}
		if b, err = old.Raise(b); err != nil {
			return err
		}
		_, err = tx.Exec(ctx, `UPDATE concordat.participant SET cluster_id = $2, generation = $3, term = $4::text::numeric, floor = $5 WHERE name = $1`,
			s.options.Name, b.ClusterID, int64(b.Generation), strconv.FormatUint(b.Term, 10), sqlbranch.EncodeAttempt(b.Floor))
		return err
	}
	return s.withControl(ctx, func(conn *pgx.Conn) error {
		err := s.options.around(func() error { return pgx.BeginFunc(ctx, conn, bind) })
		if err == nil {
			s.cluster.Store(&b.ClusterID)
		}
		return err
	})
}

// readInstance records which instance conn reached, and logs an error if it is not the bound one.
func (s *Store) readInstance(ctx context.Context, conn *pgx.Conn) error {
	var known, found string
	err := conn.QueryRow(ctx, `SELECT instance, `+sqlInstance+` FROM concordat.participant WHERE name = $1`, s.options.Name).Scan(&known, &found)
	if err != nil {
		return fmt.Errorf("identify the database instance: %w", err)
	}
	was := s.instances.Swap(&instances{known, found})
	if known == found {
		return nil
	}
	s.prepared.clear()
	if was == nil || *was != (instances{known, found}) {
		s.log.Error("the database instance changed (restore or failover): prepared branches can be committed, "+
			"but new branches and rollbacks are rejected until an operator accepts the instance",
			"participant", s.options.Name, "known", known, "found", found)
	}
	return nil
}

// Instance returns the instance that the newest connection reached and the one that the data is bound to.
func (s *Store) Instance() (now, bound string) {
	if i := s.instances.Load(); i != nil {
		return i.found, i.known
	}
	return "", "" // no connection yet
}

// AcceptInstance binds the data to instance. It returns participant.ErrInstance unless that is the current one.
func (s *Store) AcceptInstance(ctx context.Context, instance string) error {
	return s.withControl(ctx, func(conn *pgx.Conn) error {
		return s.options.around(func() error {
			tag, err := conn.Exec(ctx, `UPDATE concordat.participant SET instance = $2 WHERE name = $1 AND $2 = `+sqlInstance, s.options.Name, instance)
			switch {
			case err != nil:
				return err
			case tag.RowsAffected() == 0:
				return participant.ErrInstance
			}
			s.instances.Store(&instances{instance, instance})
			return nil
		})
	})
}

// checkInstance returns a transient error if the instance changed and has not been accepted.
func (s *Store) checkInstance() error {
	if found, known := s.Instance(); found == known {
		return nil
	}
	// The operator may have accepted it at another endpoint.
	ctx, cancel := context.WithTimeout(context.Background(), cleanTimeout)
	defer cancel()
	if err := s.withControl(ctx, func(conn *pgx.Conn) error { return s.readInstance(ctx, conn) }); err != nil {
		return participant.Transient(err)
	}
	found, known := s.Instance()
	if found == known {
		return nil
	}
	return participant.Transient(fmt.Errorf("the database is instance %s instead of %s: it was restored, or another server took over. "+
		"Check that its data is complete, then accept it with 'concordat participants accept-instance %s'", found, known, s.options.Name))
}
