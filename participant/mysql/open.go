package mysql

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync/atomic"
	"time"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
)

const (
	openTimeout = 30 * time.Second // if the caller has set no deadline

	// controlWaitTimeout is the wait_timeout of control connections, in seconds. If this process is cut off in a
	// transaction, the server would otherwise keep its locks for eight hours, and no other agent could store a new term.
	// The pool closes an idle connection before the server does, but not between two pings of an idle database.
	controlWaitTimeout = "5"
	controlIdleTime    = 3500 * time.Millisecond

	// tableLockTimeout is the lock_wait_timeout of the agent's own statements, in seconds; MySQL accepts no smaller
	// value. The statement that locks a table may be waiting for a branch which only the agent can settle (P17).
	tableLockTimeout = "1"
)

// Work executes one branch on conn and returns its result. A returned error or any failed statement, even an
// ignored one, aborts the branch, and no statement runs after the first that failed. Use participant.Refuse or
// participant.Conflict to choose the reason. Work must close its sql.Rows before the next statement and before it returns.
//
// conn has the isolation level, roles, variables and driver flags of a new connection to Options.DSN, except that
// autocommit is on and innodb_lock_wait_timeout is 1 s.
type Work func(ctx context.Context, conn *sql.Conn, w participant.Work) (result []byte, err error)

// Options configures a Store. Name and DSN are required.
type Options struct {
	// Name is the participant's name. The first name that opens a database becomes its participant, and Open then
	// refuses other names, unless 'concordat database setup --participant' has added them.
	Name string
	// DSN is the address: user:password@tcp(host:port)/database. The journal is in the database concordat_<database>,
	// and the user must have the role of that name. 'concordat database setup' creates both. The DSN may have the
	// options of github.com/go-sql-driver/mysql, and ssl-ca=FILE, which requires TLS with a certificate of a CA in that file.
	// A DSN for another machine must require or disable TLS.
	DSN string
	// ClusterID, if set, makes Open refuse a database that another cluster uses, before it writes anything.
	ClusterID string
	// Password is called for each new connection. If nil, the password in the DSN is used.
	Password func(context.Context) (string, error)
	// Work executes the payload of a submitted branch. If nil, such branches vote ABORTED(UNSUPPORTED).
	Work Work
	// MaxBranches is how many branches execute concurrently, each on its own connection. The default is 16.
	MaxBranches int
	// MaxConnections limits all connections of the Store together, and lowers MaxBranches if it must. It is at least
	// 10. The default is MaxBranches + 19, or 21 without a Work. Unused connections close within 5 s, except for up
	// to three, which stay open for five minutes after a branch.
	MaxConnections int
	// AcceptLostCommits lets the database continue without an operator after a failover that has lost commits, provided
	// that the cluster can name them all. The lost_commits alert still fires. Set it in all processes of the
	// participant. See docs/operate/failover.md.
	AcceptLostCommits bool
	// Logger receives warnings about the database. The default is slog.Default().
	Logger *slog.Logger
	// writeHook wraps every durable write, so that tests can inject crashes.
	writeHook func(write func() error) error
}

// manager is a resource.Manager over a MariaDB or MySQL database. It is safe for concurrent use.
type manager struct {
	options   Options
	allowsSQL bool // branches execute their callers' statements
	server    server
	owner     atomic.Pointer[sqlbranch.Owner]

	incarnation string // as Open read it

	watch myschema.Watch // of FindHazards

	expired       tickSearch  // of EndExpired
	killDenied    atomic.Bool // EndExpired has lacked a privilege
	longRunning   longRunning
	polledMarkers uint64 // a checksum of the markers at the last Poll; 0 if there were none

	// branches supplies a new connection for each branch. poller is for Poll, and control for everything else.
	branches, poller, control *sql.DB
	sizes                     poolSizes
	plain                     driver.Connector // makes the new connections of ListInstances, before they are set up

	logins         sqldb.Logins
	sockets        sqlbranch.Sockets
	looks          sqlbranch.Looks
	dialTimeout    time.Duration
	connectTimeout retry.Timeout

	// preparedHere has the branches that an XA PREPARE of this process has detached. Settling one needs no XA RECOVER,
	// and no wait for the end of its session (I2).
	preparedHere branchSet

	// These let the agent do without XA RECOVER.
	markerScans, entryScans scanSchedule
	recoveredOn             atomic.Value // string: the instance that allPrepared has last asked for its branches
	markersCompleteOn       atomic.Value // string: the instance on which every prepared application branch had a marker
	shared                  sharedListing
	idle                    idleTransactions

	limiter      *sqlbranch.Limiter
	known        sqlbranch.PreparedSet // under their current attempts
	transactions transactionList
	waits        waitReader
	unsafe       unsafeCache
	target       sqlbranch.Target
	finished     sqlbranch.Cursor
	firstSeen    firstSeen
	otherFormat  atomic.Pointer[string] // the XID that checkFormat has warned about

	stranded, detached atomic.Int64 // see Collectors
}

// Store is a participant's MariaDB or MySQL database. Pass it to participant.Serve.
// It is safe for concurrent use.
type Store interface {
	resource.Manager
	// Close closes all connections. Prepared branches stay prepared.
	Close() error
}

// Open connects, rejects a server that could lose a vote, and checks the schema, which 'concordat database setup' must
// have installed.
func Open(ctx context.Context, options Options) (Store, error) {
	var err error
	if options.MaxBranches, err = sqlbranch.CheckOptions(options.Name, options.MaxBranches); err != nil {
		return nil, fmt.Errorf("mysql: %w", err)
	}
	if err := sqlbranch.CheckMaxConnections(options.MaxConnections, sqldb.MinMySQLConnections); err != nil {
		return nil, fmt.Errorf("mysql: %w", err)
	}
	if options.Work == nil {
		options.Work = sqlbranch.RefusePayload
		options.MaxBranches = min(options.MaxBranches, sqlbranch.MaxRefusing)
	}
	sizes := sizePools(options.MaxBranches, options.MaxConnections)
	options.MaxBranches = sizes.maxBranches
	options.Logger = cmp.Or(options.Logger, slog.Default())
	if options.writeHook == nil {
		options.writeHook = func(write func() error) error { return write() }
	}
	cfg, err := parseDSN(options.DSN, options.Password)
	if err != nil {
		return nil, fmt.Errorf("mysql: %w", err)
	}
	options.DSN = "" // do not retain the password
	m := &manager{options: options, sizes: sizes, limiter: sqlbranch.NewLimiter(options.MaxBranches, sizes.control, sqlbranch.PreparedLimit{})}
	m.shared.turn = make(chan struct{}, 1)

	shared := sqldb.ServersOf(ctx).At(cfg.Addr)
	opened, err := shared.AwaitProbe(ctx)
	if err != nil {
		return nil, wrap("open", err)
	}
	defer opened()

	if err := m.open(ctx, cfg, shared); err != nil {
		return nil, errors.Join(wrap("open", err), m.Close())
	}
	return m, nil
}

func (m *manager) open(ctx context.Context, cfg *mysql.Config, shared *sqldb.Server) error {
	if _, limited := ctx.Deadline(); !limited {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, openTimeout)
		defer cancel()
	}

	var dialForPools sqlbranch.DialFunc // stays nil for a network that the application has registered with the driver
	if cfg.Net == "tcp" || cfg.Net == "unix" {
		cfg.DialFunc = m.sockets.Track(dial)
		dialForPools = sqlbranch.LimitSessions(cfg.DialFunc, m.sizes.total()-lookConnections)
	}
	m.dialTimeout = cfg.Timeout
	sqlbranch.StartConnectTimeout(ctx, &m.connectTimeout)

	control, branches := cfg.Clone(), cfg.Clone()
	control.ClientFoundRows = true
	control.InterpolateParams = true
	control.Params["sql_safe_updates"] = "0"                            // it would refuse the statement that deletes markers
	if err := control.Apply(mysql.Charset("utf8mb4", "")); err != nil { // interpolation is unsafe in some others
		return err
	}
	if m.allowsSQL = sqlbranch.SameFunc(m.options.Work, Statements); m.allowsSQL {
		// As in PostgreSQL, rows counts the rows that match, and results have the database's time format.
		branches.ClientFoundRows = true
		branches.ParseTime = false
	}
	plain, err := mysql.NewConnector(cfg)
	if err != nil {
		return myschema.ErrDSN
	}
	if m.server, err = readServer(ctx, plain); err != nil {
		return myschema.WithAdvice(err, cfg)
	}
	pool := func(cfg *mysql.Config, size, maxConnecting int, k connector) *sql.DB {
		cfg = cfg.Clone()
		cfg.DialFunc = dialForPools
		plain, invalid := mysql.NewConnector(cfg)
		err = errors.Join(err, invalid)
		k.Connector = plain
		k.m = m
		p := &poolConnector{connector: &k, shared: shared, connecting: make(chan struct{}, maxConnecting), unclaimed: make(chan driver.Conn)}
		p.db = sql.OpenDB(p)
		p.db.SetMaxOpenConns(size)
		p.db.SetMaxIdleConns(size)
		return p.db
	}
	control.Params["wait_timeout"] = controlWaitTimeout
	control.Params["lock_wait_timeout"] = tableLockTimeout
	m.control = pool(control, m.sizes.control, sqlbranch.MaxConnecting, connector{isolation: "READ COMMITTED"})
	m.control.SetConnMaxIdleTime(controlIdleTime)
	m.plain, _ = mysql.NewConnector(control) // pool has reported the error
	m.poller = pool(control, pollConnections, pollConnections, connector{isolation: "READ UNCOMMITTED"})
	m.poller.SetConnMaxIdleTime(controlIdleTime)

	// The limiter bounds the running branches. The pool also counts connections that are being closed, and must not be
	// full: database/sql opens the connections for waiting callers one at a time.
	m.branches = pool(branches, 2*m.sizes.maxBranches, m.sizes.maxBranches, connector{oneUse: true})
	if err != nil {
		return myschema.ErrDSN
	}
	if err := m.server.Verify(ctx, m.control); err != nil {
		return err
	}
	for _, step := range []func(context.Context) error{m.checkServer, m.checkCluster, m.enroll, m.publishAtStart} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (m *manager) Name() string { return m.options.Name }

// setOwner sets the cluster in our XIDs.
func (m *manager) setOwner(cluster string) {
	m.owner.Store(&sqlbranch.Owner{Cluster: cluster, Participant: m.options.Name, Database: m.server.Database})
}

// Close closes every connection. Prepared branches stay prepared.
func (m *manager) Close() error {
	for _, db := range []*sql.DB{m.branches, m.poller, m.control} {
		if db != nil {
			_ = db.Close() // fails for connections that are already closed
		}
	}
	m.sockets.CloseAll()
	return nil
}

// parseDSN is myschema.ParseAgentDSN with the settings that an agent requires.
func parseDSN(dsn string, password func(context.Context) (string, error)) (*mysql.Config, error) {
	cfg, err := myschema.ParseAgentDSN(dsn, password)
	if err != nil {
		return nil, err
	}
	cfg.Timeout = cmp.Or(cfg.Timeout, sqlbranch.DialTimeout)
	if cfg.Params == nil {
		cfg.Params = map[string]string{}
	}
	// XA START fails in an implicit transaction, and lock waits must be short (P12).
	cfg.Params["autocommit"] = "1"
	cfg.Params["innodb_lock_wait_timeout"] = "1"
	// A global sql_select_limit would hide markers and journal entries from the agent.
	cfg.Params["sql_select_limit"] = myschema.NoSelectLimit
	return cfg, nil
}

// dial connects with SO_LINGER 0, so that Close frees the local port immediately. With a minute of TIME_WAIT,
// one connection per branch would exhaust Linux's 28,000 ports at 470 branches per second.
func dial(ctx context.Context, network, address string) (net.Conn, error) {
	c, err := new(net.Dialer).DialContext(ctx, network, address)
	if tcp, ok := c.(*net.TCPConn); ok {
		_ = tcp.SetLinger(0) // it only fails on a closed connection
	}
	return c, err
}
