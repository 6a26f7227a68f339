package schema_test

import (
	"strings"
	"testing"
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
		d.do(session, "BEGIN", beginBranch(1))
		d.mentions(d.try(session, end), "YC002", "--agent-user $DB_agent --app-user $DB_blog")
		d.do(session, "ROLLBACK")
	}
	d.mentions(d.try(session, "CALL $.add_app_users('{$DB_blog}')"), "42501")
	d.mentions(d.finding(a, "application roles"), "--app-user: $DB_blog")
	d.mentions(strings.Join(d.plan().Warnings, "\n"), "$DB_blog")

	// Ordinary work and read-only branches need no setup.
	d.do(session, "BEGIN", "SELECT pg_catalog.pg_current_xact_id()", "COMMIT")
	d.do(session, "BEGIN", beginBranch(1), "SELECT $.name_branch(false)", "CALL $.end_read_only_branch()", "COMMIT")

	// The advice works, also in an open session, and the earlier application stays admitted.
	d.options.AppUsers = []string{blog}
	must(d, d.setup())
	d.do(session, "BEGIN", beginBranch(1), "CALL $.mark_branch('"+receipt+"', 0)", "ROLLBACK")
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
		d.do(session, "SET ROLE $DB_tenant", "BEGIN", beginBranch(1), "CALL $.mark_branch($.name_branch(true), 0)", "ROLLBACK")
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
