package pgschema

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/participant/schema"
)

// This file implements 'concordat database setup' for PostgreSQL. Plan only reads: it compares the database with what is
// needed, and collects the missing statements and every reason why they could not run. Apply then runs the statements
// in one transaction.
//
// Four kinds of roles are involved. The administrator runs the setup. The owner owns the schema and its routines, and
// normally cannot log in. The agent logs in to settle branches, and the applications prepare them.

// admin implements schema.Admin. Between two calls, conn has no transaction and the database's own search path, so each
// method must use read, write or exec.
type admin struct {
	conn *pgx.Conn
	// locker is nil until lock succeeds. From then until Close, it has an open transaction that holds the lock of setups.
	locker *pgx.Conn
	source schema.Source
}

// Connect opens a session that installs source. If a retry may succeed, the error is participant.Transient.
func Connect(ctx context.Context, dsn string, source schema.Source) (schema.Admin, error) {
	return ConnectWithPassword(ctx, dsn, "", source)
}

// ConnectWithPassword is Connect with a password that replaces the DSN's, unless it is empty.
func ConnectWithPassword(ctx context.Context, dsn, password string, source schema.Source) (schema.Admin, error) {
	pool, err := ParseDSN(dsn)
	if err != nil {
		return nil, err
	}
	config := pool.ConnConfig
	config.Password = cmp.Or(password, config.Password)
	config.DefaultQueryExecMode = pgx.QueryExecModeDescribeExec

	conn, err := Dial(ctx, config)
	if err != nil {
		return nil, err
	}
	return &admin{conn: conn, source: source}, nil
}

func (a *admin) Close() error {
	err := a.conn.Close(context.Background())
	if a.locker != nil {
		err = errors.Join(err, a.locker.Close(context.Background()))
	}
	return err
}

// sqlAgentSessions selects the sessions of the database's agents.
const sqlAgentSessions = ` FROM pg_stat_activity WHERE datname = current_database() AND starts_with(application_name, 'concordat:') AND pid <> pg_backend_pid()`

func (a *admin) Inspect(ctx context.Context) (state schema.State, err error) {
	err = read(ctx, a.conn, func() (err error) {
		if state.Installed, err = readInstalled(ctx, a.conn); err != nil || state.Version == 0 {
			return err
		}
		if state.UpToDate, err = isUpToDate(ctx, a.conn, a.source, state.Installed); err != nil {
			return err
		}
		return a.conn.QueryRow(ctx, `SELECT coalesce(jsonb_object_agg(name, cluster_id), '{}'), EXISTS (SELECT`+sqlAgentSessions+`) FROM concordat.participant`).
			Scan(&state.Clusters, &state.AgentConnected)
	})
	return state, err
}

// sqlLockSetup begins a transaction that holds the lock of setups and removals, and then stays idle. It has no snapshot
// and no transaction id, so it does not hold back vacuum. Only newer servers have transaction_timeout.
const sqlLockSetup = sqlBegin + "; " + sqlLocalSettings + `;
SELECT set_config(name, '0', true) FROM pg_settings WHERE name IN ('idle_in_transaction_session_timeout', 'transaction_timeout');
SELECT pg_advisory_xact_lock(7165066905520333921)` // "concorda" in ASCII

// lock keeps other setups and removals out until Close. The lock must span several transactions, and a pooler could pass a
// session-level lock on to another client. So it belongs to a transaction on a second connection.
func (a *admin) lock(ctx context.Context) error {
	if a.locker != nil {
		return nil
	}

	locker, err := pgx.ConnectConfig(ctx, a.conn.Config())
	if err != nil {
		return WithAdvice(err, a.conn.Config())
	}
	if _, err := locker.Exec(ctx, sqlLockSetup); err != nil {
		_ = locker.Close(ctx) // the socket is closed in any case
		return fmt.Errorf("wait for another setup or removal of this database: %w", err)
	}
	a.locker = locker
	return nil
}

// role is what a plan needs to know about a role.
type role struct {
	name string

	// exists is false for a role that the plan must create. All fields below are then false too.
	exists bool

	superuser    bool
	createsRoles bool // it is a superuser, or has CREATEROLE
	usable       bool // the administrator has its privileges
	grantable    bool // the administrator may grant it
	trustsAdmin  bool // see sqlCanBecome
}

func (r role) String() string { return quoteName(r.name) }

func (a *admin) readRole(ctx context.Context, name string) (role, error) {
	r := role{name: name}
	err := a.conn.QueryRow(ctx, `SELECT true, t.rolsuper, t.rolsuper OR t.rolcreaterole, pg_has_role(t.oid, 'USAGE'),
	pg_has_role(t.oid, 'MEMBER WITH ADMIN OPTION') OR r.rolcreaterole AND current_setting('server_version_num')::int < 160000, `+sqlCanBecome("t.rolname")+`
FROM pg_roles t, pg_roles r WHERE t.rolname = $1 AND r.rolname = current_user`, name).
		Scan(&r.exists, &r.superuser, &r.createsRoles, &r.usable, &r.grantable, &r.trustsAdmin)
	if errors.Is(err, pgx.ErrNoRows) {
		err = nil
	}
	return r, err
}

// planner builds one plan.
type planner struct {
	*schema.Plan
	*admin
	options schema.Options

	// These are the administrator, the agent and the schema's owner. readRoles sets them before any other step, and they
	// describe the roles as they are before the plan is applied. Two or all three may be the same role.
	self, agent, owner role

	earlierAppUsers []string // the applications that earlier setups have listed; set by planAppUsers
	isUpToDate      bool     // the plan changes no table and no routine; set by planSchema
}

func (a *admin) Plan(ctx context.Context, options schema.Options) (*schema.Plan, error) {
	if err := a.lock(ctx); err != nil {
		return nil, err
	}

	p := &planner{Plan: &schema.Plan{To: a.source.Version()}, admin: a, options: options}
	p.Add(sqlBeginWriting)
	p.Add(sqlLocalSettings)

	// The statements run in the order of these steps. Those after planSchema also rely on it to set p.From.
	steps := []func(context.Context) error{
		p.readRoles, p.planAgent, p.planApplications,
		p.planSchema, p.planAppUsers, p.planSettings, p.checkOwner, p.planGrants,
	}
	for _, step := range steps {
		if err := read(ctx, a.conn, func() error { return step(ctx) }); err != nil {
			return nil, err
		}
	}

	p.runChecks(ctx)

	// Event triggers have run by now, and some enable row-level security on every new table.
	p.Add("DO $$ BEGIN IF EXISTS (%s) THEN RAISE 'row-level security was enabled on Concordat''s tables, and would hide their rows'; END IF; END $$", sqlSecuredTables)
	p.Add("SELECT setval('concordat.closed_instance', 0, false)") // reopens the server; last, because a rollback would not undo it
	p.Add("COMMIT")

	for _, statement := range p.Statements {
		p.Script += strings.TrimSuffix(statement, ";\n") + ";\n"
	}
	return p.Plan, nil
}

// readRoles finds the administrator, the agent and the owner.
func (p *planner) readRoles(ctx context.Context) (err error) {
	var self, owner string
	err = p.conn.QueryRow(ctx, `SELECT current_database(), current_user,
	coalesce((SELECT pg_get_userbyid(nspowner) FROM pg_namespace WHERE nspname = 'concordat'), '')`).Scan(&p.Database, &self, &owner)
	if err != nil {
		return err
	}
	if p.self, err = p.readRole(ctx, self); err != nil {
		return err
	}
	if p.agent, err = p.readRole(ctx, cmp.Or(p.options.AgentUser, self)); err != nil {
		return err
	}

	// A developer who has only one ordinary role can use it for everything.
	hasOnlyOneRole := p.agent.name == self && !p.self.superuser
	if owner == "" && hasOnlyOneRole {
		owner = self
	}
	p.owner, err = p.readRole(ctx, cmp.Or(owner, ownerRole))
	return err
}

// planAgent creates the agent's role or checks the existing one, and lets it connect to the database.
func (p *planner) planAgent(ctx context.Context) error {
	connectsAs := p.agent.name
	if p.agent.exists {
		remedy := "Use a superuser's DSN"
		if p.self.createsRoles && !p.agent.superuser {
			remedy = fmt.Sprintf("Check that no group of the agent, such as rds_iam, would change how %[1]s logs in. "+
				"Then, as a role with ADMIN OPTION on %[2]s, run: GRANT %[2]s TO %[1]s;", p.self, p.agent)
		}
		p.Require(p.agent.trustsAdmin, "the agent would refuse a schema that %s controls, because that role is not a member of %s. %s", p.self, p.agent, remedy)
		p.Require(!p.rejectsAgentPassword(ctx), "the role %s exists, and the server rejects the given password for it. Setup never changes a password: "+
			"put the current one in the password file, or leave out --agent-password-file", p.agent)
	} else {
		p.CreateAgent(p.options)
		p.Require(p.self.createsRoles, "%s may not create the role %s: use the DSN of a superuser, or of a role with CREATEROLE", p.self, p.agent)
		verifier, err := scramVerifier(p.options.AgentPassword)
		if err != nil {
			return err
		}
		p.Add("CREATE ROLE %s LOGIN NOINHERIT PASSWORD '%s'", p.agent, verifier)
		connectsAs = "public" // a new role has only the privileges of PUBLIC
	}

	var connects, grantable bool
	err := p.conn.QueryRow(ctx, `SELECT has_database_privilege($1, current_database(), 'CONNECT'),
	has_database_privilege(current_database(), 'CONNECT WITH GRANT OPTION')`, connectsAs).Scan(&connects, &grantable)
	p.Require(connects || grantable, "%s may not let %s connect: use the DSN of a superuser, or of the database's owner", p.self, p.agent)
	if grantable && p.agent.name != p.self.name {
		p.Add("GRANT CONNECT ON DATABASE %s TO %s", quoteName(p.Database), p.agent)
	}
	return err
}

// sqlAgentCanSet is the condition that the role $1 exists, and may SET ROLE to the row r of pg_roles.
const sqlAgentCanSet = `pg_has_role((SELECT oid FROM pg_roles WHERE rolname = $1), r.oid, ` + sqlSetRolePrivilege + `) IS TRUE`

// sqlSetRolePrivilege is the privilege that SET ROLE needs.
const sqlSetRolePrivilege = `CASE WHEN current_setting('server_version_num')::int < 160000 THEN 'MEMBER' ELSE 'SET' END`

// planApplications grants the applications' roles to the agent. Only the role that has prepared a transaction can finish it.
func (p *planner) planApplications(ctx context.Context) error {
	for _, name := range p.options.AppUsers {
		app, err := p.readRole(ctx, name)
		if err != nil {
			return err
		}
		p.Require(app.exists, "--app-user: the role %s does not exist", app)
		if !app.exists {
			continue
		}

		var granted bool
		if err := p.conn.QueryRow(ctx, `SELECT `+sqlAgentCanSet+` FROM pg_roles r WHERE rolname = $2`, p.agent.name, name).Scan(&granted); err != nil {
			return err
		}
		if !granted {
			isAdministrator := app.superuser || name == p.self.name
			p.Require(!isAdministrator, "--app-user: %s is an administrator, and the agent would become one. "+
				"Give the application a role of its own, or accept that with --agent-user %s", app, shell.Quote(name))
			p.Require(app.grantable, "--app-user: %s may not grant the role %s: use the DSN of a superuser, or of a role with its ADMIN OPTION", p.self, app)
			p.Add("GRANT %s TO %s", app, p.agent)
			if err := p.checkGroups(ctx, app); err != nil {
				return err
			}
		}
	}
	return nil
}

// loginGroups are the roles whose members cannot log in with a password on Amazon RDS and Aurora.
var loginGroups = []string{"rds_iam", "rds_ad"}

// checkGroups looks at the roles that the agent will join through app. pg_hba.conf can choose how a role logs in by its
// groups, including indirect ones, and roles belong to the server. So the grant could lock out the agents of other
// databases. Only a superuser may read that file, so most groups get a warning.
func (p *planner) checkGroups(ctx context.Context, app role) error {
	var groups []string
	err := p.conn.QueryRow(ctx, `SELECT ARRAY(SELECT g.rolname::text FROM pg_roles g
WHERE pg_has_role($1::name, g.oid, 'MEMBER') AND g.rolname <> $1 AND NOT starts_with(g.rolname, 'pg_')
	AND pg_has_role((SELECT oid FROM pg_roles WHERE rolname = $2), g.oid, 'MEMBER') IS NOT TRUE ORDER BY 1)`, app.name, p.agent.name).Scan(&groups)

	for _, group := range groups {
		if locksAgentOut := p.agent.exists && slices.Contains(loginGroups, group); locksAgentOut {
			p.Require(false, "--app-user: through %[1]s, the agent %[2]s would join %[3]s, and could no longer log in with its password, in any database of this server. "+
				"Give this database an agent of its own with --agent-user NAME. If all agents that use %[2]s are ready to log in as members of %[3]s, "+
				"run GRANT %[3]s TO %[2]s; and repeat this command", app, p.agent, group)
		} else {
			p.Warn("through %[1]s, the agent %[2]s joins %[3]s. If pg_hba.conf or a managed service has a rule for that group, "+
				"it then decides how the agent logs in, in every database of this server. To keep databases apart, give each its own --agent-user", app, p.agent, group)
		}
	}
	return err
}

// planSchema creates or upgrades the schema as its owner.
func (p *planner) planSchema(ctx context.Context) error {
	state, err := p.Inspect(ctx)
	if errors.Is(err, schema.ErrNotSetUp) { // its advice is for an agent, and would make this role one
		err = fmt.Errorf("%s may not read the schema concordat: use the DSN of a superuser, or of the role that ran the first setup", p.self)
	}
	p.Require(err == nil, "%w", err)
	pending, err := p.source.Pending(state.Installed)
	p.Require(err == nil, "%w", err)
	p.From = state.Version
	p.Clusters = state.Clusters
	p.isUpToDate = state.UpToDate

	if !p.owner.exists {
		p.Require(p.self.createsRoles, "%s may not create the role %s: use the DSN of a superuser, or of a role with CREATEROLE", p.self, p.owner)
		// Roles belong to the server, so the setup of another database may create it first.
		p.Add("DO $$ BEGIN CREATE ROLE %s NOLOGIN; EXCEPTION WHEN duplicate_object OR unique_violation THEN NULL; END $$", p.owner)
	}
	if actsAsOwner := p.owner.usable || p.self.superuser; !actsAsOwner {
		p.Require(p.owner.grantable || !p.owner.exists, "%s may not act as the schema's owner %s: use the DSN of a superuser, or of the role that ran the first setup", p.self, p.owner)
		p.Add("GRANT %s TO %s", p.owner, p.self)
	}

	if !p.schemaExists() {
		var mayCreate bool
		if err := p.conn.QueryRow(ctx, `SELECT has_database_privilege(current_database(), 'CREATE')`).Scan(&mayCreate); err != nil {
			return err
		}
		p.Require(mayCreate, "%s may not create a schema: use the DSN of a superuser, or of the database's owner", p.self)
		p.Add("CREATE SCHEMA concordat AUTHORIZATION %s", p.owner)
	}

	p.Add("SET LOCAL ROLE %s", p.owner)
	if p.schemaExists() { // otherwise CREATE SCHEMA fails after another setup
		p.Add("DO $$ BEGIN IF (SELECT max(version) FROM concordat.migration) <> %d OR %s > %d THEN RAISE '%s'; END IF; END $$",
			p.From, sqlRevision, p.source.Revision, schema.OutdatedScript)
	}
	p.Statements = append(p.Statements, pending...)
	if !state.UpToDate {
		p.Add("CREATE OR REPLACE FUNCTION concordat.revision() RETURNS integer IMMUTABLE LANGUAGE sql RETURN %d", p.source.Revision)
		p.Add("DO $$ BEGIN IF to_regprocedure('concordat.notifying_code()') IS NULL THEN %s NULL::text; END IF; END $$", sqlCreateNotifyingCode)
		p.Add("%s", p.source.Routines)
	}
	for _, name := range p.NewParticipants(p.options.Participants, state) {
		p.Add("INSERT INTO concordat.participant (name, incarnation) VALUES ('%s', '%s') ON CONFLICT DO NOTHING", name, rand.Text())
		p.Add("INSERT INTO concordat.owner (participant) VALUES ('%s') ON CONFLICT DO NOTHING", name)
	}
	return nil
}

// schemaExists reports whether an earlier setup has created the schema.
func (p *planner) schemaExists() bool { return p.From > 0 }

// checkOwner applies the rule of sqlWeakerOwners to a schema that does not exist yet. Roles belong to the server, so its
// owner may already have members.
func (p *planner) checkOwner(ctx context.Context) error {
	if p.schemaExists() || !p.owner.exists {
		return nil
	}

	trusted := sqlCanBecome("$2::name")
	name := p.agent.name
	if !p.agent.exists { // since PostgreSQL 16, a non-superuser becomes a member of a role that it creates
		trusted = `(r.rolsuper OR CASE WHEN current_setting('server_version_num')::int < 160000 THEN r.rolcreaterole
	ELSE pg_has_role(r.oid, $2::name, 'MEMBER') AND NOT current_setting('is_superuser')::boolean END)`
		name = p.self.name
	}

	var weaker []string
	err := p.conn.QueryRow(ctx, `SELECT ARRAY(SELECT r.rolname::text FROM pg_roles r
WHERE pg_has_role(r.oid, $1::name, 'MEMBER') AND (r.rolcanlogin OR r.rolname <> '`+ownerRole+`') AND NOT `+trusted+` ORDER BY 1)`, p.owner.name, name).Scan(&weaker)
	p.Require(len(weaker) == 0, "the agent would refuse the schema, because %s can act as its owner %s, and could so run code as %s: "+
		"revoke that membership, and make sure that the owner is NOLOGIN", strings.Join(weaker, ", "), p.owner, p.agent)
	return err
}

// runChecks adds the results of the list of checks.
func (p *planner) runChecks(ctx context.Context) {
	c := &checker{
		session: p.session, roles: []string{p.agent.name, p.owner.name}, options: p.options,
		isSetUp: p.schemaExists(), listsSettings: true, changesTables: p.From != p.To,
		applications: append([]string{p.agent.name}, p.options.AppUsers...),
	}
	if p.options.AdmitsAnyUser {
		c.applications = append(c.applications, "public")
	}
	var report schema.Report
	report.Run(ctx, c.checks())
	p.Note(report)
	p.planFindings()
	if c.hasScanned {
		p.planNotifyingCode(c.notifying)
	}
}

func (a *admin) Apply(ctx context.Context, plan *schema.Plan) error {
	if err := plan.Err(); err != nil {
		return err
	}

	for _, statement := range plan.Statements {
		if _, err := a.conn.Exec(ctx, statement); err != nil {
			_, _ = a.conn.Exec(ctx, "ROLLBACK") // if this fails too, the session's end rolls back
			return fmt.Errorf("the setup has failed, and can be repeated: %w%s", err, a.eventTriggerHint(ctx))
		}
	}
	return nil
}

// eventTriggerHint returns a suffix for the error of a failed setup, if event triggers may have caused it.
func (a *admin) eventTriggerHint(ctx context.Context) string {
	var triggers []string
	err := read(ctx, a.conn, func() error { return a.conn.QueryRow(ctx, "SELECT ARRAY("+sqlEventTriggers+")").Scan(&triggers) })
	if err != nil || len(triggers) == 0 {
		return ""
	}

	var found schema.Findings
	found.Add(eventTriggers, triggers...)
	return "\nA possible cause is the database's " + found[0].String()
}

// scramVerifier returns a password in the form that the server stores (RFC 5802), which keeps the password itself out of
// printed SQL and the server's log.
func scramVerifier(password string) (string, error) {
	const iterations = 4096 // the server's default
	salt := []byte(rand.Text())
	salted, err := pbkdf2.Key(sha256.New, password, salt, iterations, sha256.Size)
	if err != nil {
		return "", err
	}

	key := func(name string) []byte {
		mac := hmac.New(sha256.New, salted)
		mac.Write([]byte(name))
		return mac.Sum(nil)
	}
	stored := sha256.Sum256(key("Client Key"))
	encode := base64.StdEncoding.EncodeToString
	return fmt.Sprintf("SCRAM-SHA-256$%d:%s$%s:%s", iterations, encode(salt), encode(stored[:]), encode(key("Server Key"))), nil
}

// rejectsAgentPassword tries to log in as the existing agent. Other errors prove nothing: pg_hba.conf may admit the agent
// only from the nodes.
func (p *planner) rejectsAgentPassword(ctx context.Context) bool {
	if !p.options.VerifyPassword {
		return false
	}

	config := p.conn.Config()
	config.User = p.agent.name
	config.Password = p.options.AgentPassword
	conn, err := pgx.ConnectConfig(ctx, config)
	if err == nil {
		_ = conn.Close(ctx)
	}
	return codeOf(err) == "28P01"
}
