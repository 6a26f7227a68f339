package myschema

import (
	"cmp"
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/participant/schema"
)

// admin implements schema.Admin.
type admin struct {
	server Server
	source schema.Source
	config *mysql.Config
	pool   *sql.DB
	conn   *sql.Conn
}

// sqlSession precedes all other statements. Procedures keep its character set and mode, whatever their callers use.
// Applications queue behind a statement that waits for a lock, so it must not wait long.
const sqlSession = "SET NAMES utf8mb4, sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION', autocommit = 1, sql_safe_updates = 0, " +
	"sql_select_limit = " + NoSelectLimit + ", lock_wait_timeout = 5, innodb_lock_wait_timeout = 5"

// Connect opens a session that installs source. If a retry may succeed, the error is participant.Transient.
func Connect(ctx context.Context, dsn string, source schema.Source) (schema.Admin, error) {
	return ConnectWithPassword(ctx, dsn, "", source)
}

// ConnectWithPassword is Connect with a password that replaces the DSN's, unless it is empty.
func ConnectWithPassword(ctx context.Context, dsn, password string, source schema.Source) (schema.Admin, error) {
	cfg, err := ParseDSN(dsn, nil)
	if err != nil {
		return nil, err
	}
	cfg.Passwd = cmp.Or(password, cfg.Passwd)
	cfg.Timeout = cmp.Or(cfg.Timeout, 10*time.Second)
	connector, err := mysql.NewConnector(cfg)
	if err != nil {
		return nil, ErrDSN
	}

	a := &admin{source: source, config: cfg, pool: sql.OpenDB(connector)}
	if a.conn, err = a.pool.Conn(ctx); err != nil {
		return nil, errors.Join(WithAdvice(err, cfg), a.pool.Close())
	}
	if err = a.exec(ctx, sqlSession); err == nil {
		a.server, err = ReadServer(ctx, a.conn)
	}
	if err == nil && utf8.RuneCountInString(a.server.Journal()) > 64 {
		err = fmt.Errorf("the name of Concordat's database, %s, would exceed the server's limit: use a database whose name has at most 54 characters", a.server.Journal())
	}
	if err != nil {
		return nil, errors.Join(err, a.Close())
	}
	return a, nil
}

func (a *admin) Close() error { return errors.Join(a.conn.Close(), a.pool.Close()) }

func (a *admin) exec(ctx context.Context, statements ...string) error {
	for _, statement := range statements {
		if _, err := a.conn.ExecContext(ctx, statement); err != nil {
			return err
		}
	}
	return nil
}

// accounts returns the result of a query for User and Host.
func (a *admin) accounts(ctx context.Context, query string, args ...any) (list []Account, err error) {
	var account Account
	err = each(ctx, a.conn, query, []any{&account.Name, &account.Host}, func() { list = append(list, account) }, args...)
	return list, err
}

func (a *admin) Inspect(ctx context.Context) (state schema.State, err error) {
	s := a.server
	if a.checkPrivileges(ctx) != nil {
		_ = a.exec(ctx, "SET ROLE "+s.Role()) // a user who is neither administrator nor agent finds no schema
	}
	if state.Installed, err = s.readInstalled(ctx, a.conn); err != nil || state.Version == 0 {
		return state, err
	}

	updates, err := s.updateProcedures(ctx, a.conn, a.source)
	if err != nil {
		return state, err
	}
	state.UpToDate = a.source.Predates(state.Installed) || state.Version == a.source.Version() && len(updates) == 0

	if state.Clusters, err = pairs(ctx, a.conn, "SELECT name, cluster_id FROM "+s.Table("concordat_participant")); err != nil {
		return state, err
	}
	err = a.conn.QueryRowContext(ctx, "SELECT COUNT(*) > 0 FROM "+s.SQLProcesslist()+" WHERE db = ? AND id <> CONNECTION_ID()", s.Journal()).
		Scan(&state.AgentConnected)
	return state, err
}

// lock blocks other setups and removals until the session ends.
func (a *admin) lock(ctx context.Context) error {
	var locked bool
	err := a.conn.QueryRowContext(ctx, "SELECT GET_LOCK(?, 30) IS TRUE", a.server.Role()+":setup").Scan(&locked)
	if err == nil && !locked {
		return errors.New("another setup or removal of this database is running: wait until it has ended")
	}
	return err
}

// grantableEverywhere matches a line of SHOW GRANTS, and its privileges.
var grantableEverywhere = regexp.MustCompile("^GRANT (.*?) ON (?:\\*|`%`)\\.\\* TO .* WITH GRANT OPTION")

// lacking returns the given privileges that the session cannot grant on all databases.
func (a *admin) lacking(ctx context.Context, privileges ...string) ([]string, error) {
	grants, err := column(ctx, a.conn, "SHOW GRANTS")
	for _, grant := range grants {
		if match := grantableEverywhere.FindStringSubmatch(grant); match != nil {
			held := strings.Split(strings.ReplaceAll(match[1], ", ", ","), ",")
			privileges = slices.DeleteFunc(privileges, func(p string) bool { return held[0] == "ALL PRIVILEGES" || slices.Contains(held, p) })
		}
	}
	return privileges, err
}

// checkPrivileges returns an error unless the session is an administrator's. DDL cannot be rolled back here, so this
// must be known before the first statement.
func (a *admin) checkPrivileges(ctx context.Context) error {
	needed := []string{
		"SELECT", "INSERT", "UPDATE", "DELETE", "CREATE", "ALTER", "DROP", "TRIGGER", "SHOW VIEW",
		"CREATE ROUTINE", "ALTER ROUTINE", "EXECUTE", "CREATE USER", "PROCESS",
	}
	if !a.server.MariaDB {
		needed = append(needed, "XA_RECOVER_ADMIN", "REPLICATION CLIENT")
	}
	missing, err := a.lacking(ctx, needed...)
	if err == nil && len(missing) > 0 {
		return fmt.Errorf("%s lacks %s ON *.* WITH GRANT OPTION: use the DSN of an administrator, such as root", a.server.User, strings.Join(missing, ", "))
	}
	return err
}

// planner builds one plan.
type planner struct {
	*schema.Plan
	*admin
	options      schema.Options
	agents, apps []Account
	allowed      []string // the rows of concordat_allowed; set by planAllowed
}

func (a *admin) Plan(ctx context.Context, options schema.Options) (*schema.Plan, error) {
	p := &planner{Plan: &schema.Plan{Database: a.server.Database, To: a.source.Version()}, admin: a, options: options}
	p.runChecks(ctx)
	if err := a.checkPrivileges(ctx); err != nil { // the other steps need them
		p.Problems = append(p.Problems, err)
		return p.Plan, nil
	}

	p.Require(len(options.Settings) == 0, "--setting is only for PostgreSQL: here, no setting ends with its transaction")

	p.Add(sqlSession)
	for _, step := range []func(context.Context) error{a.lock, p.findAgents, p.findApplications, p.noteTrustedAccounts, p.planSchema, p.planFindings, p.planRole, p.planGrants} {
		if err := step(ctx); err != nil {
			return nil, err
		}
	}
	p.Script = "DELIMITER //\n" + strings.Join(p.Statements, "//\n") + "//\nDELIMITER ;\n"
	return p.Plan, nil
}

// runChecks adds the results of the list of checks.
func (p *planner) runChecks(ctx context.Context) {
	var report schema.Report
	report.Run(ctx, checker{p.server, p.conn, &p.options}.checks())
	p.Note(report)
}

// find returns the account NAME@HOST, or all accounts of a NAME.
func (p *planner) find(ctx context.Context, user string) ([]Account, error) {
	return p.accounts(ctx, "SELECT User, Host FROM mysql.user WHERE User = ? OR CONCAT(User, '@', Host) = ? ORDER BY Host", user, user)
}

// findAgents finds or creates the agent's user. That comes first, because the server's password policy may refuse it.
func (p *planner) findAgents(ctx context.Context) (err error) {
	if p.options.AgentUser == "" {
		p.agents = []Account{p.server.User}
		return nil
	}
	if p.agents, err = p.find(ctx, p.options.AgentUser); err != nil {
		return err
	}
	if len(p.agents) > 0 {
		return p.checkAgentPassword(ctx)
	}

	agent := parseAccount(p.options.AgentUser)
	agent.Host = cmp.Or(agent.Host, "%")
	p.agents = []Account{agent}
	p.CreateAgent(p.options)
	identified, err := p.identified(ctx)
	p.Add("CREATE USER %s %s", agent, identified)
	return err
}

// checkAgentPassword tries to log in as the existing agent. A refusal is only a warning, because the server gives the
// same error if the account is limited to other hosts.
func (p *planner) checkAgentPassword(ctx context.Context) error {
	if !p.options.VerifyPassword {
		return nil
	}

	config := p.config.Clone()
	config.User = p.agents[0].Name
	config.Passwd = p.options.AgentPassword
	config.DBName = ""
	connector, err := mysql.NewConnector(config)
	if err != nil {
		return err
	}
	conn, err := connector.Connect(ctx)
	if err == nil {
		return conn.Close()
	}
	if errorNumber(err) == errAccessDenied {
		p.Warn("the user %s exists, and the server rejects the given password for it from this host. Setup never changes a password, "+
			"so check that the password file has the current one", p.agents[0])
	}
	return nil
}

func (p *planner) findApplications(ctx context.Context) error {
	for _, user := range p.options.AppUsers {
		accounts, err := p.find(ctx, user)
		if err != nil {
			return err
		}
		p.Require(len(accounts) > 0, "--app-user: the user %s does not exist", user)
		p.apps = append(p.apps, accounts...)
	}

	writers, err := p.accounts(ctx, "SELECT DISTINCT User, Host FROM mysql.db WHERE ? LIKE Db AND Insert_priv = 'Y' AND User NOT IN ('', 'PUBLIC')"+
		" AND (User, Host) NOT IN (SELECT User, Host FROM mysql.db WHERE Db = ?) ORDER BY 1, 2", p.Database, p.server.Journal())
	var excluded []string
	for _, writer := range writers {
		switch {
		case slices.Contains(p.apps, writer):
		case p.options.AgentUser == "": // as in PostgreSQL, where an agent that is a superuser serves every role
			p.apps = append(p.apps, writer)
		default:
			excluded = append(excluded, writer.Name)
		}
	}
	p.WarnOfExcluded(slices.Compact(excluded))
	return err
}

func (p *planner) planSchema(ctx context.Context) error {
	s := p.server
	state, err := p.Inspect(ctx)
	p.Require(err == nil, "%w", err)
	pending, err := p.source.Pending(state.Installed)
	p.Require(err == nil, "%w", err)
	p.From = state.Version
	p.Clusters = state.Clusters

	// Even if the database exists, MySQL first locks it, which can wait for a prepared branch and block new ones meanwhile.
	if state.Version == 0 {
		p.Add("CREATE DATABASE IF NOT EXISTS %s CHARACTER SET utf8mb4", Quote(s.Journal()))
	}
	p.Add("USE %s", Quote(s.Journal()))
	for _, migration := range pending {
		p.Statements = append(p.Statements, strings.Split(strings.TrimSuffix(migration, ";\n"), ";\n")...)
	}

	// Outside a procedure, a statement cannot SIGNAL conditionally. The error for an invalid mode quotes the mode.
	p.Add("SET sql_mode = (SELECT IF(MAX(version) = %d AND %s <= %d, @@sql_mode, '%s') FROM concordat_migration)",
		p.To, sqlRevision("DATABASE()"), p.source.Revision, schema.OutdatedScript)

	updates, err := s.updateProcedures(ctx, p.conn, p.source)
	p.Statements = append(p.Statements, updates...)
	if err := cmp.Or(err, p.planDefiner(ctx, updates), p.planAllowed(ctx)); err != nil {
		return err
	}

	// Setup reopens a closed database, unless a migration's DDL may still be running (M6).
	p.Add("UPDATE concordat_owner SET closed = migrating WHERE closed IS NOT NULL")
	if state.Version > 0 {
		if instance, err := p.ReadInstance(ctx); err == nil && instance.Migrating {
			p.Warn("%s, and setup does not reopen it: %s", schema.ClosedForMigration, schema.ReopenAfterMigration)
		}
	}

	for _, name := range p.NewParticipants(p.options.Participants, state) {
		p.Add("INSERT IGNORE INTO concordat_participant (name, incarnation) VALUES ('%s', '%s')", name, rand.Text())
	}
	p.Add("USE %s", Quote(s.Database)) // a session in Concordat's database looks like an agent's
	return nil
}

// otherTables lists the tables in Concordat's database that are not its own.
func (s Server) otherTables(ctx context.Context, db Querier) ([]string, error) {
	return column(ctx, db, "SELECT table_name FROM information_schema.tables WHERE table_schema = ? AND LEFT(table_name, 10) <> 'concordat_'", s.Journal())
}

// planRole gives the agent's privileges to a role, which a session drops while it runs the work of a submitted transaction.
func (p *planner) planRole(ctx context.Context) error {
	s := p.server
	role := p.server.Role()

	// In MySQL, a role is a locked account, so a user may already have its name.
	var namesakes []Account
	if !s.MariaDB {
		var err error
		if namesakes, err = p.accounts(ctx, "SELECT User, Host FROM mysql.user WHERE User = ? AND account_locked = 'N'", role); err != nil {
			return err
		}
	}
	p.Require(len(namesakes) == 0 && role != p.agents[0].Name, "Concordat needs the name %s for a role: give that user another name", role)

	p.Add("CREATE ROLE IF NOT EXISTS %s", role)
	for _, grant := range s.grantsTo(schema.Agent) {
		p.Add("GRANT %s TO %s", grant, role)
	}
	p.Add("GRANT PROCESS ON *.* TO %s", role)

	kill := "CONNECTION ADMIN"
	if s.MariaDB {
		p.Add("GRANT SELECT (User, Host) ON mysql.user TO %s", role)
	} else {
		kill = "CONNECTION_ADMIN"
		p.Add("GRANT XA_RECOVER_ADMIN ON *.* TO %s", role)
		p.Add("GRANT REPLICATION CLIENT ON *.* TO %s", role) // for the position of a restore point
		p.Add("GRANT SELECT ON performance_schema.data_lock_waits TO %s", role)
	}

	// The agent ends the sessions of expired branches. It needs no privilege to end its own user's sessions.
	if !slices.ContainsFunc(p.apps, func(app Account) bool { return app.Name != p.agents[0].Name }) {
		return nil
	}
	if missing, err := p.lacking(ctx, kill); err != nil || len(missing) > 0 {
		p.Warn("%s cannot grant %s, so the agent cannot end the session of a frozen application or of a deadlock's victim; only the server's timeouts will free its locks", s.User, kill)
		return err
	}
	p.Add("GRANT %s ON *.* TO %s", kill, role)
	if !s.MariaDB {
		p.Warn("the agent gets CONNECTION_ADMIN, which overrides read_only: protect replicas with super_read_only")
	}
	return nil
}

func (p *planner) planGrants(ctx context.Context) error {
	s := p.server

	// In MariaDB, only the account that has created a role may grant it, even among administrators.
	var members, grantors []Account
	if s.MariaDB {
		const query = "SELECT User, Host FROM mysql.roles_mapping WHERE Role = ?"
		var err error
		if members, err = p.accounts(ctx, query, s.Role()); err != nil {
			return err
		}
		if grantors, err = p.accounts(ctx, query+" AND Admin_option = 'Y'", s.Role()); err != nil {
			return err
		}
	}

	for _, agent := range p.agents {
		if !slices.Contains(members, agent) {
			p.Require(len(grantors) == 0 || slices.Contains(grantors, s.User), "only %v may grant the role %s: use that account's DSN", grantors, s.Role())
			p.Add("GRANT %s TO %s", s.Role(), agent)
		}
		if agent != s.User && !slices.Contains(p.apps, agent) {
			// A session needs some privilege on the database in its DSN. This one exposes no data.
			p.Add("GRANT SHOW VIEW ON %s.* TO %s", Quote(s.Database), agent)
		}
	}

	for _, app := range p.apps {
		for _, grant := range s.grantsTo(schema.Applications) {
			p.Add("GRANT %s TO %s", grant, app)
		}
	}
	return nil
}

func (a *admin) Apply(ctx context.Context, plan *schema.Plan) error {
	if err := plan.Err(); err != nil {
		return err
	}
	if err := a.exec(ctx, plan.Statements...); err != nil {
		return fmt.Errorf("the setup is incomplete, and continues when you repeat it: %w", err)
	}
	return nil
}
