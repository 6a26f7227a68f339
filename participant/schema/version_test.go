package schema_test

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/releases"
)

// laterSource returns the schema of an imagined next release.
func (d *database) laterSource(oldestAgent int) schema.Source {
	version := d.source.Version() + 1
	prefix := either(d, "concordat.", "concordat_")
	migration := fmt.Sprintf("ALTER TABLE %soverlay ADD added_in_%d int;\nINSERT INTO %[1]smigration (version, oldest_agent) VALUES (%[2]d, %[3]d);\n", prefix, version, oldestAgent)
	later := d.source
	later.Migrations = append(slices.Clone(later.Migrations), migration)
	return later
}

// laterRoutines returns the schema of an imagined next release that changes only routines.
func (d *database) laterRoutines() schema.Source {
	later := d.source
	later.Revision++
	later.Routines += either(d, "\nCREATE OR REPLACE PROCEDURE concordat.added() LANGUAGE sql AS $$ SELECT $$;\n",
		"\nCREATE PROCEDURE concordat_added()\nSQL SECURITY INVOKER\nBEGIN\nEND//\n")
	return later
}

// tryLibrary begins a branch as a library that was made for a revision of the routines.
func (d *database) tryLibrary(version int) error {
	return d.try(d.connect(d.name), either(d, "BEGIN", "DO 0"), beginBranch(version), "ROLLBACK")
}

func TestSchemaOnlyMovesForward(t *testing.T) {
	onBoth(t, func(d *database) {
		current := d.source
		d.setUpAndServe()
		later := d.laterSource(current.Version())
		d.mentions(later.Fits(current.Installed()), "upgrade the database")
		d.source = later
		must(d, d.setup())

		// Neither the older agent nor the older setup puts its routines back.
		d.source = current
		a := d.serve()
		d.commit(a, d.prepare())
		d.mentions(d.finding(a, either(d, "schema concordat", "schema")), fmt.Sprint("FINE version ", later.Version()))
		d.mentions(d.setup(), "upgrade this program")
		d.mentions(d.remove(0, false), "upgrade this program")
		must(d, d.tryLibrary(oldestLibrary))

		d.source = later
		d.source = d.laterSource(later.Version())
		must(d, d.setup())
		d.openFails("upgrade the agent")
	})
}

func TestRoutinesOnlyMoveForward(t *testing.T) {
	onBoth(t, func(d *database) {
		current, later := d.source, d.laterRoutines()
		d.setUpAndServe()
		must(d, d.tryLibrary(either(d, oldestLibrary, oldestOnMySQL)))
		d.mentions(d.tryLibrary(either(d, oldestLibrary, oldestOnMySQL)-1), "YC002", "Upgrade the library")
		if d.isPostgres {
			must(d, d.tryLibrary(current.Revision))
			d.mentions(d.tryLibrary(later.Revision), "YC002", "Upgrade the database", "concordat database setup")
		}

		d.mentions(later.Fits(current.Installed()), "upgrade the database")
		d.source = later
		must(d, d.setup())
		must(d, d.tryLibrary(later.Revision))
		d.do(d.app, "ROLLBACK", "CALL $.added()")

		// Neither the older agent nor the older setup puts its routines back.
		d.source = current
		a := d.serve()
		d.commit(a, d.prepare())
		d.mentions(d.finding(a, either(d, "schema concordat", "schema")), "FINE "+later.Installed().Describe())
		d.mentions(d.setup(), "upgrade this program")
		d.mentions(d.remove(0, false), "upgrade this program")
	})
}

// A script that --print-sql has written may be run much later.
func TestPrintedScriptRefusesANewerSchema(t *testing.T) {
	for name, later := range map[string]func(*database) schema.Source{
		"tables":   func(d *database) schema.Source { return d.laterSource(d.source.Version()) },
		"routines": (*database).laterRoutines,
	} {
		t.Run(name, func(t *testing.T) {
			onBoth(t, func(d *database) {
				if name == "tables" {
					d.install("v1")
				} else {
					must(d, d.setup())
					d.do(d.root, either(d, "DROP PROCEDURE $.check_slow_statement", "DROP PROCEDURE $.revision_"+fmt.Sprint(d.source.Revision)))
				}
				script := d.plan().Statements

				d.source = later(d)
				must(d, d.setup())
				routines := d.routines()
				session := d.connect(d.adminUser)
				d.mentions(d.try(session, script...), "print it again")
				d.do(session, "ROLLBACK")
				if d.routines() != routines {
					d.Error("the script has changed the routines")
				}
			})
		})
	}
}

const root = "../.."

// load returns the schema of an earlier release, which is a directory of testdata or a commit.
func load(t *testing.T, dialect, release string) schema.Source {
	dir := filepath.Join("testdata", release, dialect)
	if !strings.HasPrefix(release, "v") {
		dir = filepath.Join("participant/schema", dialect)
		dir = filepath.Join(releases.CheckOut(t, root, release, dir), dir)
	}
	return schema.MustLoad(os.DirFS(dir))
}

// withoutList is the form of version 1 in which PostgreSQL has no list of applications.
const withoutList = "v1-0a85d329"

// install sets the database up as an earlier release did.
func (d *database) install(fixture string) {
	d.Helper()
	current := d.source
	defer func() { d.source = current }()
	d.source = load(d.T, either(d, "pgschema", "myschema"), fixture)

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
	if d.source.Version() < 4 {
		plan.Statements = slices.DeleteFunc(plan.Statements, func(s string) bool { return strings.Contains(s, "ON concordat.boundary TO") })
	}
	if d.source.Revision == 0 {
		plan.Statements = slices.DeleteFunc(plan.Statements, storesRevision.MatchString)
	}
	must(d, admin.Apply(d.Context(), plan))
}

var storesRevision = regexp.MustCompile(`^CREATE [A-Z ]+ concordat[._]revision`)

// aboutFindings matches the statements of a setup that use what version 3 has added.
var aboutFindings = regexp.MustCompile(`^(GRANT SELECT ON concordat.acceptance|(INSERT INTO|DELETE FROM) \S+[._](acceptance|finding) )`)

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

func TestUpgradeFromEveryReleasedVersion(t *testing.T) {
	fixtures, err := os.ReadDir("testdata")
	must(t, err)
	for _, fixture := range fixtures {
		t.Run(fixture.Name(), func(t *testing.T) {
			onBoth(t, func(d *database) { d.upgradeFrom(fixture.Name()) })
		})
	}
}

func TestUpgradeFromLaterRoutines(t *testing.T) {
	for _, commit := range releases.SupportedLibraries(t, root) {
		t.Run(commit, func(t *testing.T) {
			onBoth(t, func(d *database) {
				d.upgradeFrom(commit)
				for _, line := range frozenLines(load(d.T, either(d, "pgschema", "myschema"), commit)) {
					name, _, _ := strings.Cut(line, "(")
					if isDropped := strings.Contains(d.source.Routines, "DROP ROUTINE IF EXISTS "+name+"("); !isDropped && !slices.Contains(d.source.Released, line) {
						d.Errorf("revisions.txt lacks %s", line)
					}
				}
			})
		})
	}
}

func (d *database) upgradeFrom(release string) {
	d.install(release)
	d.do(d.root, "INSERT INTO $.participant (name, incarnation, cluster_id, term) VALUES ('p', 'released', 'c1', 7)")
	if load(d.T, either(d, "pgschema", "myschema"), release).Installed() != d.source.Installed() {
		d.openFails("upgrade the database")
	}
	// MySQL keeps each of its released procedures, where a new database has one that forwards the call.
	kept := slices.DeleteFunc(strings.Split(d.routines(), "\n"), func(line string) bool { return !slices.Contains(d.source.Released, line) })

	a := d.setUpAndServe()
	if id, err := a.Identity(d.Context()); err != nil || id.Incarnation != "released" {
		d.Errorf("the participant's identity is %+v, %v", id, err)
	}
	d.commit(a, d.prepare())
	d.mentions(d.finding(a, either(d, "schema concordat", "schema")), "FINE")

	fresh := newDatabase(d.T, d.isPostgres)
	must(d, fresh.setup())
	routines := fresh.routines()
	for _, line := range kept {
		name, _, _ := strings.Cut(line, " ")
		routines = regexp.MustCompile("(?m)^"+name+" .*").ReplaceAllString(routines, line)
	}
	if got, want := d.columns()+d.routines(), fresh.columns()+routines; got != want {
		d.Errorf("the upgraded schema has\n%s\nand a new one has\n%s", got, want)
	}
}

// Replacing a procedure would fail the calls at that moment, and first wait for the prepared branches that have called it.
func TestUpgradeReplacesNoProcedure(t *testing.T) {
	for _, commit := range releases.SupportedLibraries(t, root) {
		d := newMySQL(t)
		d.install(commit)
		installed := d.routines()
		for _, statement := range d.plan().Statements {
			match := regexp.MustCompile(`(?m)^(?:DROP|CREATE OR REPLACE) PROCEDURE (?:IF EXISTS )?(\w+)`).FindStringSubmatch(statement)
			if match != nil && strings.Contains(installed, match[1]+" Concordat") {
				d.Errorf("the upgrade from %s replaces %s", commit, match[1])
			}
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
		d.source = d.laterRoutines()
		d.source.Migrations = append(slices.Clone(d.source.Migrations), migration)
		must(d, d.setup())
		d.commit(a, branch)
		branchtest.MustSettleSoon(d, a.Commit, work, pb.Settled_SETTLED_DONE)
	})
}
