package postgres

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// sqlCensus has no owner for a transaction whose role has been dropped.
var sqlCensus = `SELECT ` + pgschema.SQLBytes("p.gid") + `, ` + pgschema.SQLBytes("p.database") + `, ` + pgschema.SQLBytes("p.owner") + `,
	p.database = current_database(), greatest(0, extract(epoch FROM clock_timestamp() - p.prepared))::float8, max(age(p.transaction)) OVER (),
	coalesce((SELECT array_agg(DISTINCT w.pid::text) FROM pg_catalog.pg_locks w
		WHERE w.locktype = 'transactionid' AND w.transactionid = p.transaction AND NOT w.granted), '{}')
FROM pg_catalog.pg_prepared_xacts p ORDER BY p.prepared, p.gid COLLATE "C" LIMIT 10000`

// Census lists the server's prepared transactions, oldest first. Branches in other databases count as another
// participant's, because this Store cannot settle them.
func (s *store) Census(ctx context.Context) (*pb.CensusResponse, error) {
	out := &pb.CensusResponse{Capacity: uint32(s.capacity)}
	err := s.withControl(ctx, func(conn *pgx.Conn) (err error) {
		var xidAge int64
		rows, _ := conn.Query(ctx, sqlCensus) // CollectRows returns the error
		out.Prepared, err = pgx.CollectRows(rows, func(row pgx.CollectableRow) (*pb.PreparedTransaction, error) {
			p := &pb.PreparedTransaction{}
			var name, database, user []byte
			var isHere bool
			err := row.Scan(&name, &database, &user, &isHere, &p.AgeSeconds, &xidAge, &p.Blocks)
			p.Name = sqldb.EscapeName(name)
			p.Database = sqldb.EscapeName(database)
			p.User = sqldb.EscapeName(user)

			ref, owner := s.owner().ParseGID(p.GetName())
			app, isApplication := receipt.ParseBranch(p.GetName())
			if isApplication {
				owner = s.owner().Whose(app)
			}
			p.Owner = owner
			switch {
			case owner != sqlbranch.Ours:
			case !isHere:
				p.Owner = sqlbranch.OtherParticipant
			case isApplication:
				p.Id = app.ID
				p.Run = app.Run
			default:
				p.Id = ref.ID
				p.Attempt = rpc.AttemptProto(ref.Attempt)
			}
			return p, err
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
	return []prometheus.Collector{&sqldb.CensusCollector{Census: s.Census}}
}
