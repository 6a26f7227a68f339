package postgres

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Store is a participant's PostgreSQL database. Pass it to participant.Serve.
// It is safe for concurrent use.
type Store interface {
	resource.Manager
	// Close closes all connections. Prepared branches stay prepared.
	Close() error
}

// Open connects, and checks the server's settings and the schema, which 'concordat database setup' must have installed.
// If a retry may succeed, the error is participant.Transient.
func Open(ctx context.Context, options Options) (Store, error) {
	var err error
	if options.MaxBranches, err = sqlbranch.CheckOptions(options.Name, options.MaxBranches); err != nil {
		return nil, fmt.Errorf("postgres: %w", err)
	}
	if err := sqlbranch.CheckMaxConnections(options.MaxConnections, sqldb.MinPostgresConnections); err != nil {
		return nil, fmt.Errorf("postgres: %w", err)
	}
	options.Logger = cmp.Or(options.Logger, slog.Default())
	refusesPayloads := options.Work == nil
	if refusesPayloads {
		options.Work = sqlbranch.RefusePayload
		options.MaxBranches = min(options.MaxBranches, sqlbranch.MaxRefusing)
	}
	sizes := sizePools(options.MaxBranches, options.MaxConnections)
	options.MaxBranches = sizes.work
	if options.writeHook == nil {
		options.writeHook = func(write func() error) error { return write() }
	}
	s := &store{options: options, sizes: sizes, refusesPayloads: refusesPayloads, growth: rate.NewLimiter(rate.Every(growEvery), 1)}
	s.entryUsers = semaphore.NewWeighted(int64(sizes.control / 2))
	s.options.writeHook = func(write func() error) error { return s.replicated(func() error { return options.writeHook(write) }) }
	s.commits = batcher{run: s.commitBatch, maxSize: maxCommits, parallel: sizes.control / 2} // the other half is for everything else
	s.rollbacks = batcher{run: s.rollbackBatch, maxSize: maxRollbacks, parallel: 1}
	s.tombstones = batcher{run: s.refuseBatch, maxSize: maxTombstones, parallel: 1}
	if err := s.open(ctx); err != nil {
		s.Close()
		return nil, fmt.Errorf("postgres: %w", s.markTransient(err))
	}
	return s, nil
}

func (s *store) open(ctx context.Context) error {
	if s.options.DSN == "" {
		return errors.New("DSN: required, in the form postgres://USER:PASSWORD@HOST:PORT/DATABASE")
	}
	config, err := pgschema.ParseDSN(s.options.DSN)
	if err != nil {
		return err
	}
	c := config.ConnConfig
	s.servers = sqldb.ServersOf(ctx)
	s.server = s.serverOf(c)
	opened, err := s.server.AwaitProbe(ctx)
	if err != nil {
		return err
	}
	defer opened()

	c.RuntimeParams["application_name"] = fmt.Sprintf("%.63s", "concordat:"+s.options.Name)
	c.OnNotice = s.onNotice
	c.DialFunc = (&net.Dialer{Timeout: cmp.Or(c.ConnectTimeout, sqlbranch.DialTimeout)}).DialContext
	if s.options.dial != nil {
		c.DialFunc = s.options.dial
	}
	c.DialFunc = s.sockets.Track(limitHungLogins(c.DialFunc, c.Database))
	c.ValidateConnect = notingLogin(c.ValidateConnect)
	// Branches use the DSN's query execution mode. The journal's queries need typed parameters.
	journal := config.Copy()
	journal.ConnConfig.DefaultQueryExecMode = pgx.QueryExecModeCacheStatement
	journal.ConnConfig.StatementCacheCapacity = maxStatements
	if err := s.check(ctx, journal.ConnConfig); err != nil {
		return err
	}
	s.limiter = sqlbranch.NewLimiter(s.options.MaxBranches, maxCommits, sqlbranch.PreparedLimit{
		Max: s.maxPrepared(), Setting: fmt.Sprint("max_prepared_transactions is ", s.capacity), Count: s.countPrepared, Recount: s.recount,
	})
	config.AfterConnect = s.initBranchSession
	journal.AfterConnect = s.initJournalSession
	s.work = s.newPool(ctx, config, s.sizes.work)
	journal.ShouldPing = func(_ context.Context, p pgxpool.ShouldPingParams) bool { return p.IdleDuration > testAfter }
	s.settlers = s.newPool(ctx, journal, s.sizes.settlers)
	s.control = s.newPool(ctx, journal, s.sizes.control)
	_, err = s.Identity(ctx)
	return err
}

// serverOf returns the limits for the first host of a configuration.
func (s *store) serverOf(c *pgx.ConnConfig) *sqldb.Server {
	return s.servers.At(fmt.Sprint(c.Host, ":", c.Port))
}

// check validates the server and the schema on a temporary connection, and creates the participant's row.
func (s *store) check(ctx context.Context, config *pgx.ConnConfig) (err error) {
	sqlbranch.StartConnectTimeout(ctx, &s.connectTimeout)
	config = config.Copy()
	config.ConnectTimeout = cmp.Or(config.ConnectTimeout, s.connectTimeout.Get(sqlbranch.ConnectTimeout))
	if err := s.refresh(ctx, config); err != nil {
		return err
	}
	conn, err := pgx.ConnectConfig(ctx, config)
	if err != nil {
		return pgschema.WithAdvice(err, config)
	}
	defer func() { err = errors.Join(err, conn.Close(context.WithoutCancel(ctx))) }()
	if err := pgschema.ClaimSession(ctx, conn); err != nil {
		return err
	}
	var role string
	if err := conn.QueryRow(ctx, `SELECT current_setting('max_prepared_transactions')::int, current_user`).Scan(&s.capacity, &role); err != nil {
		return fmt.Errorf("read the server's settings: %w", err)
	}
	if err := pgschema.CheckServer(ctx, conn, role); err != nil {
		return err
	}
	if err := s.setJournalSettings(ctx, conn); err != nil {
		return err
	}
	var standbys sqlbranch.Findings
	if err := s.checkStandbys(ctx, conn, &standbys); err != nil {
		return err
	} else if f := standbys[0]; f.GetLevel() != pb.Finding_FINE {
		s.options.Logger.Warn(f.GetMessage()+"; "+f.GetMend(), "participant", s.options.Name)
	}
	if err := pgschema.Verify(ctx, conn); err != nil {
		return err
	}
	if err := s.checkCluster(ctx, conn); err != nil {
		return err
	}
	return s.enroll(ctx, conn)
}

// checkCluster applies Options.ClusterID.
func (s *store) checkCluster(ctx context.Context, conn *pgx.Conn) error {
	rows, _ := conn.Query(ctx, `SELECT name, cluster_id FROM concordat.participant`)
	clusters := map[string]string{}
	if err := collectMap(clusters)(rows); err != nil {
		return wrap("list the participants", err)
	}
	return sqlbranch.CheckCluster(s.options.Name, s.options.ClusterID, clusters)
}

// enroll creates the participant's row if it is missing, records the role, and reads the incarnation.
func (s *store) enroll(ctx context.Context, conn *pgx.Conn) error {
	if err := s.checkName(ctx, conn); err != nil {
		return err
	}

	// A restart writes nothing. A write would wait for a synchronous standby, and for a lock on concordat.owner (P17).
	var enrolled bool
	err := conn.QueryRow(ctx, `SELECT EXISTS (SELECT FROM concordat.participant WHERE name = $1 AND agent_role = current_user)`, s.options.Name).Scan(&enrolled)
	if err == nil && !enrolled {
		err = s.write(ctx, conn, `WITH p AS (
	INSERT INTO concordat.participant (name, incarnation) VALUES ($1, $2) ON CONFLICT (name) DO UPDATE SET agent_role = excluded.agent_role RETURNING name)
INSERT INTO concordat.owner (participant) SELECT name FROM p ON CONFLICT (participant) DO UPDATE SET agent_role = excluded.agent_role`, s.options.Name, rand.Text())
	}
	if err != nil {
		return wrap("create the participant's row", err)
	}

	id, err := s.readIdentity(ctx, conn, "")
	s.incarnation = id.Incarnation
	return err
}

// checkName applies sqlbranch.CheckName. In a database without participants, it first takes a lock that lasts until conn is
// closed, so that of two agents with different names, only one becomes the first.
func (s *store) checkName(ctx context.Context, conn *pgx.Conn) error {
	const firstParticipantLock int64 = 0x636f6e636e616d65 // "concname"
	var names []string
	batch := &pgx.Batch{}
	batch.Queue(`SELECT pg_advisory_lock($1) WHERE NOT EXISTS (SELECT FROM concordat.participant)`, firstParticipantLock)
	batch.Queue(`SELECT name FROM concordat.participant`).Query(collect(&names))
	if err := conn.SendBatch(ctx, batch).Close(); err != nil {
		return wrap("list the participants", err)
	}
	return sqlbranch.CheckName(s.options.Name, names)
}
