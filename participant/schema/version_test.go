package schema_test

import (
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

var update = flag.Bool("update", false, "freeze a new schema version in testdata")

// laterSource returns the schema of an imagined next release.
func (d *database) laterSource(oldestAgent int) schema.Source {
	version := d.source.Version() + 1
	prefix := either(d, "concordat.", "concordat_")
	migration := fmt.Sprintf("ALTER TABLE %soverlay ADD added_in_%d int;\nINSERT INTO %[1]smigration (version, oldest_agent) VALUES (%[2]d, %[3]d);\n", prefix, version, oldestAgent)
	return schema.Source{
		Migrations:     append(slices.Clone(d.source.Migrations), migration),
		ServerRoutines: d.source.ServerRoutines,
		Routines:       regexp.MustCompile(`(schema_version (CONSTANT integer :=|INT DEFAULT)) \d+`).ReplaceAllString(d.source.Routines, fmt.Sprint("$1 ", version)),
	}
}

// tryLibrary begins a branch as a library that was made for a schema version.
func (d *database) tryLibrary(version int) error {
	return d.try(d.connect(d.name), either(d, "BEGIN", "DO 0"), beginBranch(version), "ROLLBACK")
}

func TestSchemaOnlyMovesForward(t *testing.T) {
	onBoth(t, func(d *database) {
		current := d.source
		d.setUpAndServe()
		must(d, d.tryLibrary(1))
		d.mentions(d.tryLibrary(current.Version()+1), "YC002", "Upgrade the database", "concordat database setup")
		d.mentions(d.tryLibrary(0), "YC002", "Upgrade the library")

		later := d.laterSource(current.Version())
		d.mentions(later.Fits(schema.Installed{Version: current.Version()}), "upgrade the database")
		d.source = later
		must(d, d.setup())

		// Neither the older agent nor the older setup puts its routines back.
		d.source = current
		a := d.serve()
		d.commit(a, d.prepare())
		d.mentions(d.finding(a, either(d, "schema concordat", "schema")), fmt.Sprint("FINE version ", later.Version()))
		d.mentions(d.setup(), "upgrade this program")
		d.mentions(d.remove(0, false), "upgrade this program")
		must(d, d.tryLibrary(later.Version()))

		d.source = later
		d.source = d.laterSource(later.Version())
		must(d, d.setup())
		d.openFails("upgrade the agent")
	})
}

// A script that --print-sql has written may be run much later.
func TestPrintedScriptRefusesANewerSchema(t *testing.T) {
	onBoth(t, func(d *database) {
		current := d.source
		d.install("v1")
		script := d.plan().Statements

		d.source = d.laterSource(current.Version())
		must(d, d.setup())
		routines := d.routines()
		session := d.connect(d.adminUser)
		d.mentions(d.try(session, script...), "print it again")
		d.do(session, "ROLLBACK")
		if d.routines() != routines {
			d.Error("the script has changed the routines")
		}
	})
}

// load returns the schema in a directory of testdata.
func load(dialect, fixture string) schema.Source {
	return schema.MustLoad(os.DirFS(filepath.Join("testdata", fixture, dialect)))
}

// Two databases with the same version must have the same schema, whichever release has installed it.
func TestReleasedVersionsAreUnchanged(t *testing.T) {
	for dialect, current := range map[string]schema.Source{"pgschema": pgschema.Current, "myschema": myschema.Current} {
		for version := 1; version <= current.Version(); version++ {
			fixture := fmt.Sprint("v", version)
			dir := filepath.Join("testdata", fixture, dialect)
			if _, err := os.Stat(dir); err != nil {
				if !*update || version != current.Version() {
					t.Fatalf("%v: to freeze a new version, run this test with -update", err)
				}
				must(t, os.CopyFS(filepath.Join(dir, "migrations"), os.DirFS(filepath.Join(dialect, "migrations"))))
				must(t, os.WriteFile(filepath.Join(dir, "routines.sql"), []byte(current.Routines), 0o644))
				for server, routines := range current.ServerRoutines {
					must(t, os.WriteFile(filepath.Join(dir, "routines_"+server+".sql"), []byte(routines), 0o644))
				}
			}

			frozen := load(dialect, fixture)
			if !slices.Equal(frozen.Migrations, current.Migrations[:version]) {
				t.Errorf("%s: a migration of version %d has changed: undo the change, and add a migration", dialect, version)
			}
			sameRoutines := frozen.Routines == current.Routines && maps.Equal(frozen.ServerRoutines, current.ServerRoutines)
			if version == current.Version() && !sameRoutines {
				t.Errorf("%s: the routines of version %d have changed: add a migration to both dialects, which need only record its version", dialect, version)
			}
		}
	}

	if pgschema.Current.Version() != myschema.Current.Version() {
		t.Error("the dialects have different versions")
	}
}

// withoutList is the form of version 1 in which PostgreSQL has no list of applications.
const withoutList = "v1-0a85d329"

// install sets the database up as the release of a fixture did.
func (d *database) install(fixture string) {
	d.Helper()
	current := d.source
	defer func() { d.source = current }()
	d.source = load(either(d, "pgschema", "myschema"), fixture)

	admin := d.admin()
	defer admin.Close()
	plan, err := admin.Plan(d.Context(), d.options)
	must(d, err)
	if fixture == withoutList {
		plan.Statements = slices.DeleteFunc(plan.Statements, func(s string) bool { return strings.HasPrefix(s, "CALL concordat.add_app_users") })
	}
	if d.source.Version() < 3 {
		plan.Statements = slices.DeleteFunc(plan.Statements, aboutFindings.MatchString)
	}
	must(d, admin.Apply(d.Context(), plan))
}

// aboutFindings matches the statements of a setup that use what version 3 has added.
var aboutFindings = regexp.MustCompile(`^(GRANT SELECT ON concordat.acceptance|CALL concordat.set_has_handlers|(INSERT INTO|DELETE FROM) \S+[._](acceptance|finding) )`)

// routines returns the names and digests of the routines. The list of applications is data.
func (d *database) routines() string {
	return d.text(d.root, either(d,
		`SELECT concat_ws(' ', proname, CASE WHEN proname <> 'app_users' THEN md5(pg_get_functiondef(oid)) END, proowner::regrole, proacl)
		FROM pg_proc WHERE pronamespace = 'concordat'::regnamespace ORDER BY 1`,
		`SELECT CONCAT_WS(' ', routine_name, routine_comment, security_type) FROM information_schema.routines WHERE routine_schema = 'concordat_$DB' ORDER BY 1`))
}

// columns describes the tables.
func (d *database) columns() string {
	return d.text(d.root, `SELECT CONCAT_WS(' ', table_name, column_name, data_type, is_nullable, column_default) FROM information_schema.columns
		WHERE table_schema = '`+either(d, "concordat", "concordat_$DB")+`' ORDER BY 1`)
}

// signatures lists the routines with their parameters and results.
func (d *database) signatures() []string {
	return strings.Split(d.text(d.root, either(d,
		`SELECT concat(proname, '(', pg_get_function_arguments(oid), ') ', pg_get_function_result(oid)) FROM pg_proc WHERE pronamespace = 'concordat'::regnamespace`,
		`SELECT CONCAT_WS(' ', routine_name, (SELECT GROUP_CONCAT(data_type ORDER BY ordinal_position) FROM information_schema.parameters p
			WHERE specific_schema = 'concordat_$DB' AND p.specific_name = r.routine_name))
		FROM information_schema.routines r WHERE routine_schema = 'concordat_$DB'`)), "\n")
}

// unstableRoutine matches the routines for settings and session locks, which docs/reference/compatibility.md exempts.
var unstableRoutine = regexp.MustCompile(`^(\w*setting\w*|\w+_(values|changes?|role_and_path|locks)|change_lock|unlock|end_shared_reads)\b`)

func TestUpgradeFromEveryReleasedVersion(t *testing.T) {
	fixtures, err := os.ReadDir("testdata")
	must(t, err)
	for _, fixture := range fixtures {
		t.Run(fixture.Name(), func(t *testing.T) {
			onBoth(t, func(d *database) { d.upgradeFrom(fixture.Name()) })
		})
	}
}

func (d *database) upgradeFrom(fixture string) {
	d.install(fixture)
	released := slices.DeleteFunc(d.signatures(), unstableRoutine.MatchString)
	d.do(d.root, "INSERT INTO $.participant (name, incarnation, cluster_id, term) VALUES ('p', 'released', 'c1', 7)")
	if fixture != fmt.Sprint("v", d.source.Version()) {
		d.openFails("upgrade the database")
	}

	a := d.setUpAndServe()
	if id, err := a.Identity(d.Context()); err != nil || id.Incarnation != "released" {
		d.Errorf("the participant's identity is %+v, %v", id, err)
	}
	d.commit(a, d.prepare())

	fresh := newDatabase(d.T, d.isPostgres)
	must(d, fresh.setup())
	if got, want := d.columns()+d.routines(), fresh.columns()+fresh.routines(); got != want {
		d.Errorf("the upgraded schema has\n%s\nand a new one has\n%s", got, want)
	}

	// An old library must also work in a database that never had its version.
	installed := fresh.signatures()
	for _, signature := range released {
		if !slices.Contains(installed, signature) {
			d.Errorf("that version had %s", signature)
		}
	}
}

// The agents may be down, so the branches cannot end first. Applications would also queue behind a setup that waits.
func TestSetupDoesNotWaitForPreparedBranches(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.serveWork(func() {})
		prepare := d.begin()
		if !d.isPostgres {
			d.do(d.root, "FLUSH TABLES $.marker, $.entry") // in MySQL, a branch that has to open a table also locks its database
		}
		branch, err := prepare()
		must(d, err)
		work := branchtest.NextRaw("")
		branchtest.MustPrepare(d, a, work)

		version := d.source.Version() + 1
		migration := d.expand(fmt.Sprintf("INSERT INTO $.migration (version, oldest_agent) VALUES (%d, 1);\n", version))
		d.source.Migrations = append(slices.Clone(d.source.Migrations), migration)
		must(d, d.setup())
		d.commit(a, branch)
		branchtest.MustSettleSoon(d, a.Commit, work, pb.Settled_SETTLED_DONE)
	})
}
