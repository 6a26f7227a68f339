package schema_test

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// The owner of a database chooses the search path of every session there, also of the administrator's and the agent's.
func TestOwnerOfTheDatabaseRunsNoCodeAsOthers(t *testing.T) {
	d := newPostgres(t)
	const trap = ` LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_catalog.nextval('public.calls'); RETURN NULL; END $$` // no rollback undoes that
	d.do(d.app, "CREATE SEQUENCE calls", "GRANT ALL ON calls TO PUBLIC",
		"CREATE FUNCTION set_config(text, text, boolean) RETURNS text"+trap,
		"CREATE FUNCTION current_setting(text) RETURNS text"+trap,
		"CREATE FUNCTION current_database() RETURNS name"+trap,
		"CREATE FUNCTION pg_is_in_recovery() RETURNS boolean"+trap,
		"CREATE FUNCTION pg_backend_pid() RETURNS integer"+trap,
		"CREATE FUNCTION equal(text, text) RETURNS boolean"+trap,
		"CREATE OPERATOR = (FUNCTION = equal, LEFTARG = text, RIGHTARG = text)",
		"ALTER DATABASE $DB SET search_path = public, pg_catalog", "ALTER ROLE $DB SET search_path = public")

	a := d.setUpAndServe()
	d.commit(a, d.prepare())
	for range 3 { // any client can submit a payload, for which the agent uses another pool
		branchtest.MustAbort(d, a, branchtest.NextRaw(""), pb.Reason_UNSUPPORTED, "--allow-sql")
	}
	d.mentions(d.finding(a, "schema concordat"), "FINE")
	must(d, d.remove(time.Minute, false))
	d.want(d.app, "SELECT is_called::text FROM calls", "false")
}

// Every name of the catalog has a shadow here, so a command fails if it looks up any on the database's search path.
func TestCommandsIgnoreTheSearchPath(t *testing.T) {
	d := newShadowed(t)
	d.runClient(d.plan().Script)
	d.setUpAndServe()
	must(d, d.drain(d.Context(), schema.Drain{KeepClosed: true}))
	must(d, d.identifyAs(d.adminUser))

	admin := d.admin() // as in point restore
	defer admin.Close()
	row, err := admin.ReadRow(d.Context(), "p")
	must(d, err)
	must(d, admin.Renew(d.Context(), "p", row.Incarnation))
	must(d, d.remove(time.Minute, false))
}

// identifyAs connects as a dump does.
func (d *database) identifyAs(user string) error {
	config, err := pgschema.ParseDSN(d.dsn(user))
	must(d, err)
	conn, err := pgschema.Dial(d.Context(), config.ConnConfig)
	must(d, err)
	defer conn.Close(d.Context())

	_, err = pgschema.Identify(d.Context(), conn)
	return err
}

func TestDumpCallsNoFunctionOfAWeakerRole(t *testing.T) {
	d := newPostgres(t)
	d.do(d.app, "CREATE SCHEMA concordat", "CREATE FUNCTION $.instance() RETURNS text RETURN 'forged'")
	d.mentions(d.identifyAs(d.adminUser), "connect as the schema's owner")
	must(d, d.identifyAs(d.name))
}

func TestSchemaOfAWeakerRoleIsRefused(t *testing.T) {
	d := newPostgres(t)
	a := d.setUpAndServe()
	for change, undo := range map[string]string{
		"ALTER SCHEMA concordat OWNER TO $DB":     "ALTER SCHEMA concordat OWNER TO concordat_owner",
		"ALTER TABLE $.marker OWNER TO $DB":       "ALTER TABLE $.marker OWNER TO concordat_owner",
		"ALTER FUNCTION $.fail OWNER TO $DB":      "ALTER FUNCTION $.fail OWNER TO concordat_owner",
		"GRANT concordat_owner TO $DB":            "REVOKE concordat_owner FROM $DB",
		"GRANT CREATE ON SCHEMA concordat TO $DB": "REVOKE CREATE ON SCHEMA concordat FROM $DB",
		"GRANT TRIGGER ON $.entry TO PUBLIC":      "REVOKE TRIGGER ON $.entry FROM PUBLIC",
	} {
		t.Log(change)
		d.do(d.root, change)
		d.openFails("wrong owner")
		d.mentions(d.setup(), "wrong owner")
		d.mentions(d.remove(0, false), "wrong owner")
		d.do(d.root, undo)
	}

	// The application installs a schema of its own under a running agent.
	must(d, d.remove(time.Minute, false))
	d.adminUser = d.name
	d.options = schema.Options{}
	must(d, d.setup())
	d.do(d.app, "GRANT SELECT ON ALL TABLES IN SCHEMA concordat TO PUBLIC")
	eventually.True(d, "the agent refuses the new schema", func() bool {
		_, err := a.Identity(d.Context())
		return strings.Contains(fmt.Sprint(err), "wrong owner")
	})
}

func TestFirstSetupChecksTheMembersOfTheOwner(t *testing.T) {
	other, d := newPostgres(t), newPostgres(t)
	must(t, other.setup()) // creates concordat_owner
	d.do(d.root, "GRANT concordat_owner TO $DB")

	for _, agent := range []string{other.options.AgentUser, d.options.AgentUser} { // an existing role and a new one
		d.options.AgentUser = agent
		d.mentions(d.setup(), d.name+" can act as its owner")
	}

	d.do(d.root, "REVOKE concordat_owner FROM $DB")
	d.setUpAndServe()
}

func TestApplicationCannotChangeWhatTheAgentUses(t *testing.T) {
	onBoth(t, func(d *database) {
		d.setUpAndServe()
		session := d.connect(d.name)
		for _, statement := range []string{
			"DROP TABLE $.marker", "DELETE FROM $.marker", "UPDATE $.participant SET term = 7", "DROP PROCEDURE $.mark_branch", "CREATE VIEW $.v AS SELECT 1",
		} {
			d.mentions(d.try(session, statement), either(d, "42501", "denied"))
		}
	})
}

func TestForeignObjectsInConcordatsDatabaseAreRefused(t *testing.T) {
	d := newMySQL(t)
	must(d, d.setup())

	d.do(d.root, "GRANT DROP, CREATE VIEW ON `%\\_$DB`.* TO $DB@'127.0.0.1'")
	d.mentions(d.setup(), "`$DB`@`127.0.0.1`: they may change the objects")

	d.do(d.root, "CREATE TRIGGER $.spy BEFORE INSERT ON $.entry FOR EACH ROW SET NEW.body = ''",
		"DROP TABLE $.marker", "CREATE SQL SECURITY INVOKER VIEW $.marker AS SELECT 1 AS branch")
	d.openFails("view concordat_marker")
	d.mentions(d.setup(), "view concordat_marker", "trigger concordat_spy")
}

// No agent would settle a branch in a copy, and the rest of its transaction would commit alone.
func TestCopyOnTheSameServerCannotPrepare(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.setUpAndServe()
		copied := newDatabase(d.T, d.isPostgres)
		copied.options.AgentUser = d.options.AgentUser
		if d.isPostgres {
			server, err := filepath.EvalSymlinks(filepath.Join(pgServer.Bin, "postgres"))
			must(d, err)
			dump, err := exec.Command(filepath.Join(filepath.Dir(server), "pg_dump"), "--schema=concordat", d.dsn(d.adminUser)).Output()
			must(d, err)
			copied.runClient(string(dump))
			must(d, copied.setup())
		} else {
			copied.prepareFails("1370") // a dump of the application's database has nothing of Concordat
			must(d, copied.setup())
			for _, table := range []string{"$.owner", "$.participant"} {
				d.do(d.root, "INSERT INTO "+copied.expand(table)+" SELECT * FROM "+table)
			}
		}

		// The cluster never turns to a logical copy by itself, so the error is no conflict.
		copied.wantRefusal("YC002", "a copy")
		misled, err := copied.open()
		must(d, err)
		branchtest.Bind(d, misled)
		copied.wantRefusal("YC002", "a copy")

		original := branchtest.Instance(d, a).GetName()
		found := branchtest.Instance(d, misled)
		if data, _, _ := strings.Cut(original, "/"); found.GetAdmitted() || strings.HasPrefix(found.GetName(), data+"/") {
			d.Errorf("the original is %s, and the copy %v", original, found)
		}
		misled.Use(original)
		_, err = misled.Prepare(d.Context(), newWork())
		branchtest.MustBeTransient(d, err, "the cluster uses "+original)
		d.commit(a, d.prepare())

		branchtest.Admit(d, misled, branchtest.Binding) // an operator has chosen it
		copied.commit(misled, copied.prepare())
	})
}
