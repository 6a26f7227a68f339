package postgres

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// minVersion is the oldest supported major version.
const minVersion = 14 // for pg_terminate_backend with a timeout, client_connection_check_interval

// Store is a participant's PostgreSQL database. Pass it to participant.Serve.
// It is safe for concurrent use.
type Store interface {
	resource.Manager
	// Close closes all connections. Prepared branches stay prepared.
	Close() error
}

// Open connects, checks the server's settings and creates what is missing of Schema. If a retry may succeed, the error is
// participant.Transient.
func Open(ctx context.Context, options Options) (Store, error) {
	var err error
	if options.MaxBranches, err = sqlbranch.CheckOptions(options.Name, options.MaxBranches); err != nil {
		return nil, fmt.Errorf("postgres: %w", err)
	}
	options.Logger = cmp.Or(options.Logger, slog.Default())
	if options.Work == nil {
		options.Work = sqlbranch.RefusePayload
	}
	if options.writeHook == nil {
		options.writeHook = func(write func() error) error { return write() }
	}
	s := &store{options: options}
	if options.SynchronousReplication {
		s.options.writeHook = func(write func() error) error { return s.replicated(func() error { return options.writeHook(write) }) }
	}
	s.commits = batcher{run: s.commitBatch, maxSize: maxCommits, parallel: commitBatches}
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
	config, err := parseDSN(s.options.DSN)
	if err != nil {
		return err
	}
	c := config.ConnConfig
	c.RuntimeParams["application_name"] = fmt.Sprintf("%.63s", "concordat:"+s.options.Name)
	c.OnNotice = s.onNotice
	c.ConnectTimeout = cmp.Or(c.ConnectTimeout, 5*time.Second)
	if s.options.dial != nil {
		c.DialFunc = s.options.dial
	}
	// Branches get the DSN's way of executing queries. The journal's queries need typed parameters.
	journal := config.Copy()
	journal.ConnConfig.DefaultQueryExecMode, journal.ConnConfig.StatementCacheCapacity = pgx.QueryExecModeCacheStatement, maxStatements
	if err := s.check(ctx, journal.ConnConfig); err != nil {
		return err
	}
	s.limiter = sqlbranch.NewLimiter(s.options.MaxBranches, maxCommits, sqlbranch.PreparedLimit{
		Max: s.maxPrepared(), Setting: fmt.Sprint("max_prepared_transactions is ", s.capacity), Count: s.countPrepared, Recount: s.recount,
	})
	config.AfterConnect, journal.AfterConnect = s.initBranchSession, s.initJournalSession
	pool := func(config *pgxpool.Config, size int) *pgxpool.Pool {
		config = config.Copy()
		config.MaxConns, config.BeforeConnect = int32(size), s.beforeConnect
		p, _ := pgxpool.NewWithConfig(ctx, config) // it fails only for a size below 1
		return p
	}
	s.work, s.control, s.settlers = pool(config, s.options.MaxBranches), pool(journal, controlConnections), pool(journal, settleConnections)
	id, err := s.Identity(ctx)
	s.incarnation = id.Incarnation
	return err
}

// beforeConnect completes the configuration of one connection of a pool.
func (s *store) beforeConnect(ctx context.Context, c *pgx.ConnConfig) error {
	c.Tracer = &failures{}
	targetSessionAttrs := c.ValidateConnect
	c.ValidateConnect = func(ctx context.Context, conn *pgconn.PgConn) error {
		if targetSessionAttrs != nil {
			if err := targetSessionAttrs(ctx, conn); err != nil {
				return err
			}
		}
		return s.rejectOutdated(ctx, conn)
	}
	return s.refresh(ctx, c)
}

// check validates the server on a temporary connection, and creates the schema and the participant's row.
func (s *store) check(ctx context.Context, config *pgx.ConnConfig) (err error) {
	if err := s.refresh(ctx, config); err != nil {
		return err
	}
	conn, err := pgx.ConnectConfig(ctx, config)
	if err != nil {
		return withSetup(err, config)
	}
	defer func() { err = errors.Join(err, conn.Close(context.WithoutCancel(ctx))) }()
	if err := checkPooler(ctx, conn); err != nil {
		return err
	}
	var version int
	var standby bool
	err = conn.QueryRow(ctx, `SELECT current_setting('server_version_num')::int, current_setting('max_prepared_transactions')::int,
		pg_is_in_recovery()`).Scan(&version, &s.capacity, &standby)
	if err != nil {
		return fmt.Errorf("read the server's settings: %w", err)
	}
	if err := checkSettings(version, s.capacity, standby); err != nil {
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
	if complete, err := hasSchema(ctx, conn); err != nil {
		return err
	} else if !complete {
		if err := createSchema(ctx, conn); err != nil {
			return err
		}
	}
	return s.enroll(ctx, conn)
}

// checkSettings returns an error if the server cannot be used. version is its server_version_num.
func checkSettings(version, prepared int, standby bool) error {
	switch {
	case version/10000 < minVersion:
		return fmt.Errorf("PostgreSQL %d is too old: %d or newer is needed", version/10000, minVersion)
	case standby:
		return participant.Transient(errors.New("the server is a standby and cannot prepare transactions: use the primary's address, " +
			"or list several hosts with target_session_attrs=read-write"))
	case prepared == 0:
		return errors.New("max_prepared_transactions is 0, so nothing can be prepared; " +
			"as an administrator, run: ALTER SYSTEM SET max_prepared_transactions = 200; and then restart the server")
	}
	return nil
}

// enroll creates the participant's row if it is missing, records the role and the replication, and applies Options.NewIncarnation.
func (s *store) enroll(ctx context.Context, conn *pgx.Conn) error {
	if err := s.checkName(ctx, conn); err != nil {
		return err
	}
	// Without a change there is no write, which would wait for a synchronous standby.
	write := `INSERT INTO concordat.participant AS p (name, incarnation, instance, synchronous) SELECT $1::text, $2, ` + sqlInstance + `, $3::boolean
WHERE $4 OR NOT EXISTS (SELECT FROM concordat.participant WHERE name = $1 AND agent_role = current_user AND synchronous = $3)
ON CONFLICT (name) DO UPDATE SET agent_role = excluded.agent_role, synchronous = excluded.synchronous`
	if s.options.NewIncarnation {
		write += `, incarnation = excluded.incarnation, instance = excluded.instance, epoch = p.epoch + 1, owner = NULL`
	}
	err := s.write(ctx, conn, write, s.options.Name, rand.Text(), s.options.SynchronousReplication, s.options.NewIncarnation)
	return wrap("create the participant's row", err)
}

// checkName rejects a name that is new to the database while branches of other names stay prepared.
func (s *store) checkName(ctx context.Context, conn *pgx.Conn) error {
	return sqlbranch.CheckNewName(ctx, s.options.Name, func() (map[string]string, error) {
		rows, _ := conn.Query(ctx, `SELECT gid, name FROM pg_catalog.pg_prepared_xact() JOIN concordat.participant
ON starts_with(gid, 'concordat:') AND name = split_part(gid, ':', 3) OR starts_with(split_part(gid, ':', 3), substring(owner FROM '^(?:[^.]+[.]){3}'))
WHERE dbid = `+sqlThisDatabase+` AND NOT EXISTS (SELECT FROM concordat.participant WHERE name = $1)`, s.options.Name)
		branches := map[string]string{}
		return branches, wrap("list the prepared transactions", collectMap(branches)(rows))
	})
}

// connectError explains a failed connect. It is transient if the server is unreachable, starting or full.
func connectError(err error) error {
	if participant.IsTransient(err) { // from refresh
		return err
	}
	e, isPgError := errors.AsType[*pgconn.PgError](err)
	_, network := errors.AsType[net.Error](err)
	_, untrusted := errors.AsType[*tls.CertificateVerificationError](err)
	switch {
	case isPgError:
	case !network && (untrusted || strings.Contains(err.Error(), "server refused TLS")):
		return fmt.Errorf("TLS failed: check sslmode and sslrootcert in the DSN, and the server's certificate: %v", err)
	default:
		return participant.Transient(fmt.Errorf("the server cannot be reached: %w", err))
	}
	switch e.Code {
	case "28P01", "28000":
		return fmt.Errorf("the server refuses the role or its password (%s): check the DSN and pg_hba.conf", e.Message)
	case "3D000":
		return fmt.Errorf("the database does not exist (%s): check the DSN", e.Message)
	case insufficientPrivilege:
		return fmt.Errorf("the role may not connect (%s)", e.Message)
	case "42704", "22023", "08P01":
		if e.Code != "08P01" || strings.HasPrefix(e.Message, "unsupported startup parameter") { // from pgbouncer
			// Do not name the setting: it may be the rest of a password that contains a space.
			return fmt.Errorf("the server or pooler rejects a setting that the DSN or PGOPTIONS specifies (%s)", e.Code)
		}
	}
	unknown := strings.HasPrefix(e.Message, "no such") || e.Message == "bouncer config error" // pgbouncer: unknown database or user
	if c := classOf(e); c.server || c.retry || e.Code == "08P01" && !unknown {
		return participant.Transient(fmt.Errorf("the server refuses the connection: %w", err))
	}
	return fmt.Errorf("the server refuses the connection: %v", err)
}

// withSetup is connectError with what an administrator can do about it.
func withSetup(err error, c *pgx.ConnConfig) error {
	role, database, advice := quoteName(c.User), quoteName(cmp.Or(c.Database, c.User)), ""
	switch e, _ := errors.AsType[*pgconn.PgError](err); {
	case errors.Is(err, syscall.ECONNREFUSED), errors.Is(err, syscall.ENOENT):
		advice = "; check the DSN, or start the server, as with 'sudo systemctl start postgresql'"
	case e == nil:
	case e.Code == "28P01", e.Code == "28000":
		advice = "; if the role is missing, put its password in place of *** and, as an administrator, run: CREATE ROLE " + role + " LOGIN PASSWORD '***';"
	case e.Code == "3D000":
		advice = " or, as an administrator, run: CREATE DATABASE " + database + " OWNER " + role + ";"
	case e.Code == insufficientPrivilege:
		advice = "; as an administrator, run: GRANT CONNECT ON DATABASE " + database + " TO " + role + ";"
	}
	return fmt.Errorf("%w%s", connectError(err), advice)
}

func quoteName(name string) string { return pgx.Identifier{name}.Sanitize() }

var errPooler = errors.New("a pooler switches server sessions between transactions (pgbouncer: pool_mode = transaction), " +
	"but the agent needs stable sessions: set pool_mode = session for this database, or connect to the server directly")

// checkPooler detects transaction pooling: one connection sees two backends, or two connections see the same.
func checkPooler(ctx context.Context, conn *pgx.Conn) (err error) {
	other, err := pgx.ConnectConfig(ctx, conn.Config())
	if err != nil {
		return connectError(err)
	}
	defer func() { err = errors.Join(err, other.Close(context.WithoutCancel(ctx))) }()
	for range 5 { // other clients of the pooler may take a session in between
		var pids [3]string
		for i, c := range []*pgx.Conn{conn, conn, other} {
			// Without a prepared statement, which would be missing in another session.
			results, err := c.PgConn().Exec(ctx, "SELECT pg_backend_pid()").ReadAll()
			if err != nil {
				return fmt.Errorf("check for a pooler: %w", err)
			}
			pids[i] = string(results[0].Rows[0][0])
		}
		if pids[0] != pids[1] || pids[0] == pids[2] {
			return errPooler
		}
	}
	return nil
}
