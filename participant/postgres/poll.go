package postgres

import (
	"context"
	"errors"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
)

const sqlPoll = `SELECT incarnation, cluster_id, EXISTS (` + sqlRunning + `),
	ARRAY(SELECT gid FROM ` + sqlPreparedHere + `)
FROM concordat.participant WHERE name = $1`

// Poll reports whether an application branch is running, or any branch of this participant is prepared.
func (s *store) Poll(ctx context.Context) (result sqldb.PollResult, err error) {
	owner := sqlbranch.Owner{Participant: s.options.Name}
	var running bool
	var prepared []string
	err = s.withControl(ctx, func(conn *pgx.Conn) error {
		err := conn.QueryRow(ctx, sqlPoll, s.options.Name).Scan(&result.Incarnation, &owner.Cluster, &running, &prepared)
		if errors.Is(err, pgx.ErrNoRows) {
			return sqlbranch.ErrIncarnation
		}
		return wrap("look for branches", err)
	})

	result.Branches = running || slices.ContainsFunc(prepared, func(gid string) bool {
		if b, ok := receipt.ParseBranch(gid); ok {
			return owner.Whose(b) == sqlbranch.Ours
		}
		_, whose := owner.ParseGID(gid)
		return whose == sqlbranch.Ours
	})
	return result, err
}
