package postgres

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/receipt"
)

const sqlCensus = `SELECT p.gid, p.database, p.owner, extract(epoch FROM clock_timestamp() - p.prepared)::float8, age(p.transaction)::bigint,
	coalesce((SELECT array_agg(DISTINCT w.pid::text) FROM pg_catalog.pg_locks w
		WHERE w.locktype = 'transactionid' AND w.transactionid = p.transaction AND NOT w.granted), '{}')
FROM pg_catalog.pg_prepared_xacts p ORDER BY p.prepared, p.gid LIMIT 10000`

// Census lists the server's prepared transactions, oldest first. Branches in other databases count as another
// participant's, because this Store cannot settle them.
func (s *store) Census(ctx context.Context) (*pb.CensusResponse, error) {
	out := &pb.CensusResponse{Capacity: uint32(s.capacity)}
	err := s.withControl(ctx, func(conn *pgx.Conn) error {
		rows, _ := conn.Query(ctx, sqlCensus) // ForEachRow returns the error
		var gid, database, user string
		var age float64
		var transactions, xidAge int64
		var blocks []string
		_, err := pgx.ForEachRow(rows, []any{&gid, &database, &user, &age, &transactions, &blocks}, func() error {
			ref, owner := s.owner().ParseGID(gid)
			app, isApplication := receipt.ParseBranch(gid)
			if isApplication {
				owner = s.owner().Whose(app)
			}
			if owner == sqlbranch.Ours && database != conn.Config().Database {
				owner = sqlbranch.OtherParticipant
			}
			p := &pb.PreparedTransaction{Name: gid, Owner: owner, AgeSeconds: max(0, age), Database: database, User: user, Blocks: blocks}
			if owner == sqlbranch.Ours && isApplication {
				p.Id, p.Run = app.ID, app.Run
			} else if owner == sqlbranch.Ours {
				p.Id, p.Attempt = ref.ID, rpc.AttemptProto(ref.Attempt)
			}
			out.Prepared = append(out.Prepared, p)
			xidAge, blocks = max(xidAge, transactions), nil
			return nil
		})
		if xidAge > 0 {
			out.Horizon = fmt.Sprintf("rows deleted in the last %d transactions cannot be vacuumed", xidAge)
		}
		return wrap("list the prepared transactions", err)
	})
	return out, err
}

// Collectors returns metrics that take a census at every scrape. The caller adds the participant label.
func (s *store) Collectors() []prometheus.Collector {
	return []prometheus.Collector{sqldb.CensusCollector{Database: s}}
}
