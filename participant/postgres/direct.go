package postgres

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/participant/resource"
)

// A prepared branch keeps its locks until the decision arrives. If the leader expects the branch to be prepared, the agent
// therefore sends COMMIT PREPARED or ROLLBACK PREPARED without a lookup (A5). Only a success counts. After any error, the
// decision takes the usual path, which finds out what has happened.

// sqlBecomePreparer follows RESET ROLE, and assumes the role that has prepared the branch $1. It selects no row if the
// agent's own role will do.
const sqlBecomePreparer = `SELECT set_config('role', pg_get_userbyid(ownerid), false) IS NULL FROM pg_catalog.pg_prepared_xact()
WHERE gid = $1 AND dbid = ` + sqlThisDatabase + ` AND pg_get_userbyid(ownerid) <> current_user AND current_setting('is_superuser') = 'off'`

// settleDirectly applies the decisions that need no lookup, on separate sessions. It returns the calls without a result.
func (s *store) settleDirectly(ctx context.Context, calls []*applicationCall) (others []*applicationCall, err error) {
	isDirect := func(c *applicationCall) bool { return s.target.MaySettleDirectly(c.ApplicationDecision) }
	if !slices.ContainsFunc(calls, isDirect) {
		return calls, nil
	}

	err = s.options.writeHook(func() error {
		var all sync.WaitGroup
		for _, c := range calls {
			if isDirect(c) {
				all.Go(func() { s.tryDirectly(ctx, c) })
			}
		}
		all.Wait()
		return nil
	})
	return slices.DeleteFunc(calls, func(c *applicationCall) bool { return *c.result == resource.Done }), err
}

// tryDirectly sets the result of c if it succeeds.
func (s *store) tryDirectly(ctx context.Context, c *applicationCall) {
	conn, release, err := s.acquireAsAnyRole(ctx)
	if err != nil {
		return
	}
	defer release()

	if err := finishAsPreparer(ctx, conn, c); err != nil {
		s.resetSettlersIfLost(err)
		return
	}
	*c.result = resource.Done
}

// finishAsPreparer applies a decision in one round trip. Only a superuser or the role that has prepared a transaction may
// settle it. The agent does not know that role, so the server switches to it just before the decision.
func finishAsPreparer(ctx context.Context, conn *pgx.Conn, c *applicationCall) error {
	session := conn.PgConn()
	finish := string(c.verb()) + " PREPARED '" + c.Name + "'"
	if session.ParameterStatus("is_superuser") == "on" {
		return session.Exec(ctx, finish).Close()
	}

	becomePreparer, err := conn.Prepare(ctx, sqlBecomePreparer, sqlBecomePreparer) // once for each session
	if err != nil {
		return err
	}

	session.CustomData()[roleKey] = unknownRole
	pipeline := session.StartPipeline(ctx)
	pipeline.SendQueryParams("RESET ROLE", nil, nil, nil, nil)
	pipeline.SendQueryPrepared(becomePreparer.Name, [][]byte{[]byte(c.Name)}, nil, nil)
	pipeline.SendPipelineSync() // the decision cannot be part of a transaction
	pipeline.SendQueryParams(finish, nil, nil, nil, nil)
	tags, err := runPipeline(pipeline, 3)
	if err == nil && tags[1].RowsAffected() == 0 {
		session.CustomData()[roleKey] = agentRole
	}
	return err
}

// runPipeline sends and closes a pipeline of n statements. It fails unless the server has completed each.
func runPipeline(pipeline *pgconn.Pipeline, n int) (tags []pgconn.CommandTag, err error) {
	for err = pipeline.Sync(); err == nil && len(tags) < n; {
		var result any
		result, err = pipeline.GetResults()
		if reader, ok := result.(*pgconn.ResultReader); ok && err == nil {
			var tag pgconn.CommandTag
			tag, err = reader.Close()
			tags = append(tags, tag)
		} else if result == nil && err == nil {
			err = errors.New("a pipeline has too few results")
		}
	}
	return tags, cmp.Or(err, pipeline.Close())
}
