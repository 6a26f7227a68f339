package schema_test

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
)

// withNeighbor returns a database whose agent also serves the application $DB_blog of another database.
func withNeighbor(t *testing.T) (d *database, neighbor string) {
	d = newPostgres(t)
	must(d, d.setup())
	d.do(d.root, "CREATE ROLE $DB_blog LOGIN PASSWORD '"+pgServer.Password()+"'", "GRANT $DB_blog TO $DB_agent", "GRANT INSERT ON item TO $DB_blog")
	return d, d.name + "_blog"
}

func TestOnlyOwnApplicationsWriteMarkers(t *testing.T) {
	d, blog := withNeighbor(t)
	a := d.setUpAndServe()
	d.commit(a, d.prepare())

	// A receipt is no secret, because every role can read pg_prepared_xacts.
	receipt := d.text(d.root, "SELECT participant || '=t:12345678:' || owner || ':1000:0123456789ab' FROM $.owner")
	session := d.connect(blog)
	for _, end := range []string{"CALL $.mark_branch('" + receipt + "', 0)", "SELECT $.name_branch(true)", "CALL $.allow_one_phase_commit()"} {
		d.do(session, "BEGIN", beginBranch(oldestLibrary))
		d.mentions(d.try(session, end), "YC002", "--agent-user $DB_agent --app-user $DB_blog")
		d.do(session, "ROLLBACK")
	}
	d.mentions(d.try(session, "CALL $.add_app_users('{$DB_blog}')"), "42501")
	d.mentions(d.finding(a, "application roles"), "--app-user: $DB_blog")
	d.mentions(strings.Join(d.plan().Warnings, "\n"), "$DB_blog")

	// Ordinary work and read-only branches need no setup.
	d.do(session, "BEGIN", "SELECT pg_catalog.pg_current_xact_id()", "COMMIT")
	d.do(session, "BEGIN", beginBranch(oldestLibrary), "SELECT $.name_branch(false)", "CALL $.end_read_only_branch()", "COMMIT")

	// The advice works, also in an open session, and the earlier application stays admitted.
	d.options.AppUsers = []string{blog}
	must(d, d.setup())
	d.do(session, "BEGIN", beginBranch(oldestLibrary), "CALL $.mark_branch('"+receipt+"', 0)", "ROLLBACK")
	d.commit(a, d.prepare())
	d.mentions(d.finding(a, "application roles"), "FINE")
}

func TestMembersAndTenantsOfAnApplicationWriteMarkers(t *testing.T) {
	d := newPostgres(t)
	d.do(d.root, `CREATE ROLE "$DB'gone"`)
	d.options.AppUsers = append(d.options.AppUsers, d.name+"'gone")
	d.setUpAndServe()
	d.do(d.root, `DROP ROLE "$DB'gone"`, "CREATE ROLE $DB_tenant ROLE $DB",
		"CREATE ROLE $DB_lease LOGIN NOINHERIT PASSWORD '"+pgServer.Password()+"' IN ROLE $DB")

	for _, user := range []string{d.name, d.name + "_lease"} {
		session := d.connect(user)
		d.do(session, "SET ROLE $DB_tenant", "BEGIN", beginBranch(oldestLibrary), "CALL $.mark_branch($.name_branch(true), 0)", "ROLLBACK")
	}
}

func TestDevelopmentAdmitsAnyUserUntilTheNextSetup(t *testing.T) {
	d, blog := withNeighbor(t)
	d.options.AdmitsAnyUser = true
	a := d.setUpAndServe()
	branch, err := d.beginAs(blog)()
	must(d, err)
	d.commit(a, branch)

	d.options.AdmitsAnyUser = false
	must(d, d.setup())
	_, err = d.beginAs(blog)()
	d.mentions(err, "YC002", "--app-user $DB_blog")
}

func TestAdviceToAdmitAUserCanBePasted(t *testing.T) {
	d := newPostgres(t)
	d.setUpAndServe()
	d.do(d.root, `CREATE ROLE "$DB O'Neil" LOGIN PASSWORD '`+pgServer.Password()+`'`)
	session := d.connect(d.name + " O'Neil")
	const flag = `--app-user '$DB O'\''Neil'`

	d.do(session, "BEGIN", beginBranch(oldestLibrary))
	d.mentions(d.try(session, "SELECT $.name_branch(true)"), "--agent-user $DB_agent "+flag)

	d.do(d.root, `GRANT $DB TO "$DB O'Neil"`) // it is an application now, but the agent cannot act as it
	d.do(session, "ROLLBACK", "BEGIN", beginBranch(oldestLibrary))
	d.mentions(d.try(session, "SELECT $.name_branch(true)"), "could not settle", flag)
}

// Without a list, every role could take part that was granted to the agent. The upgrade's setup names only the role $DB.
func TestUpgradeLocksOutNoApplication(t *testing.T) {
	const second = "CREATE ROLE $DB_b LOGIN ROLE $DB_agent; " // what a setup with this --app-user left
	const definer = "CREATE FUNCTION book() RETURNS void SECURITY DEFINER LANGUAGE sql AS 'INSERT INTO public.item VALUES (1)'; "
	for name, c := range map[string]struct{ roles, unnamed string }{
		"one application":  {"SELECT", ""},
		"a second one":     {second + "GRANT INSERT ON item TO $DB_b", "$DB_b"},
		"only reads":       {second + "GRANT SELECT ON item TO $DB_b", "$DB_b"},
		"one column":       {second + "GRANT UPDATE (n) ON item TO $DB_b", "$DB_b"},
		"only a view":      {second + "CREATE VIEW v AS TABLE item; GRANT INSERT ON v TO $DB_b", "$DB_b"},
		"only a function":  {second + definer, "$DB_b"},
		"only as a tenant": {second + "ALTER ROLE $DB_b NOINHERIT; CREATE ROLE $DB_t ROLE $DB_b; GRANT INSERT ON item TO $DB_t", "$DB_b"},
		"rotating users": {second + "ALTER ROLE $DB_b NOLOGIN; GRANT INSERT ON item TO $DB_b; " +
			"CREATE ROLE $DB_lease LOGIN IN ROLE $DB_b ROLE $DB_agent", "$DB_b"},
		"no current lease": {second + "ALTER ROLE $DB_b NOLOGIN; GRANT INSERT ON item TO $DB_b", "$DB_b"},
		"shares a group":   {"CREATE ROLE $DB_b LOGIN; CREATE ROLE $DB_g ROLE $DB, $DB_b; GRANT INSERT ON item TO $DB_g", "$DB_g"},

		"of another database":       {second, ""},
		"may not connect":           {second + "GRANT INSERT ON item TO $DB_b; REVOKE CONNECT ON DATABASE $DB FROM PUBLIC", ""},
		"may not call the function": {second + definer + "REVOKE EXECUTE ON FUNCTION book FROM PUBLIC", ""},
		"reads an extension's view": {second + "CREATE EXTENSION pg_stat_statements", ""},
		"never took part":           {"CREATE ROLE $DB_b LOGIN; GRANT INSERT ON item TO $DB_b", ""},
		"a group of readers":        {"CREATE ROLE $DB_b LOGIN; CREATE ROLE $DB_g ROLE $DB, $DB_b; GRANT SELECT ON item TO $DB_g", ""},
		"a tenant of the first":     {"CREATE ROLE $DB_t ROLE $DB, $DB_agent; GRANT INSERT ON item TO $DB_t", ""},
		"a lease of the first":      {"CREATE ROLE $DB_lease LOGIN IN ROLE $DB ROLE $DB_agent", ""},
	} {
		t.Run(name, func(t *testing.T) {
			d := newPostgres(t)
			d.install(withoutList)
			d.do(d.root, c.roles)
			d.upgradeNeeds(strings.Fields(d.expand(c.unnamed))...)
		})
	}
}

// upgradeNeeds checks that setup changes nothing until it is also given exactly these applications.
func (d *database) upgradeNeeds(roles ...string) {
	d.Helper()
	if len(roles) > 0 {
		before := d.routines()
		err := d.setup()
		if unnamed, ok := errors.AsType[*schema.UnnamedApplications](err); !ok || !slices.Equal(unnamed.Roles, roles) {
			d.Fatalf("setup returned %v, and should have asked for %v", err, roles)
		}
		if d.routines() != before {
			d.Error("setup has changed the routines")
		}
	}

	d.options.AppUsers = append(d.options.AppUsers, roles...)
	must(d, d.setup())
	for _, role := range roles {
		d.want(d.root, "SELECT $.is_application('"+role+"', '$DB_agent')::text", "true")
	}
}

func TestUpgradeFromADatabaseWithAList(t *testing.T) {
	start := func(t *testing.T) *database {
		d := newPostgres(t)
		d.install("v1")
		d.do(d.root, "CREATE ROLE $DB_b LOGIN ROLE $DB_agent", "GRANT INSERT ON item TO $DB_b")
		return d
	}

	t.Run("keeps the list", func(t *testing.T) {
		d := start(t)
		d.options.AppUsers = nil
		d.upgradeNeeds()
		d.want(d.root, "SELECT $.app_users()::text", "{"+d.name+"}")
	})
	t.Run("after the setup that knows no list", func(t *testing.T) {
		d := start(t)
		d.do(d.root, "SET ROLE concordat_owner", load(d.T, "pgschema", withoutList).Routines, "RESET ROLE")
		d.upgradeNeeds(d.name + "_b")
	})
	t.Run("after dev", func(t *testing.T) {
		d := start(t)
		d.do(d.root, "CALL $.add_app_users('{public}')")
		d.upgradeNeeds(d.name + "_b")
	})
}

// A participant for submitted SQL has an agent of its own, which must not become a member of the applications' roles.
func TestUpgradeThroughAnotherAgent(t *testing.T) {
	d := newPostgres(t)
	d.install(withoutList)
	d.do(d.root, "INSERT INTO $.owner (participant, agent_role) VALUES ('p', '$DB_agent')")

	d.options.AgentUser, d.options.AppUsers = d.name+"_checkout", nil
	d.mentions(d.plan().Warnings, "remain its applications: $DB")
	d.upgradeNeeds()
	d.want(d.root, "SELECT concat($.app_users(), ' ', pg_has_role('$DB_checkout', '$DB', 'MEMBER'))", "{"+d.name+"} f")
}
