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
)

var update = flag.Bool("update", false, "freeze the current schema version in testdata; never use it for a version that is released")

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
		must(d, d.tryLibrary(current.Version()))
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

func fixture(dialect string, version int) string {
	return filepath.Join("testdata", fmt.Sprint("v", version), dialect)
}

// Two databases with the same version must have the same schema, whichever release has installed it.
func TestReleasedVersionsAreUnchanged(t *testing.T) {
	for dialect, current := range map[string]schema.Source{"pgschema": pgschema.Current, "myschema": myschema.Current} {
		if dir := fixture(dialect, current.Version()); *update {
			must(t, os.RemoveAll(dir))
			must(t, os.CopyFS(filepath.Join(dir, "migrations"), os.DirFS(filepath.Join(dialect, "migrations"))))
			must(t, os.WriteFile(filepath.Join(dir, "routines.sql"), []byte(current.Routines), 0o644))
			for server, routines := range current.ServerRoutines {
				must(t, os.WriteFile(filepath.Join(dir, "routines_"+server+".sql"), []byte(routines), 0o644))
			}
		}

		const advice = "If that version is released, undo the change and add a migration. Otherwise run this test with -update"
		for version := 1; version <= current.Version(); version++ {
			if _, err := os.Stat(fixture(dialect, version)); err != nil {
				t.Fatalf("%v: run this test with -update", err)
			}
			frozen := schema.MustLoad(os.DirFS(fixture(dialect, version)))
			if !slices.Equal(frozen.Migrations, current.Migrations[:version]) {
				t.Errorf("%s: a migration of version %d has changed. %s", dialect, version, advice)
			}
			sameRoutines := frozen.Routines == current.Routines && maps.Equal(frozen.ServerRoutines, current.ServerRoutines)
			if version == current.Version() && !sameRoutines {
				t.Errorf("%s: the routines of version %d have changed. %s", dialect, version, advice)
			}
		}
	}

	if pgschema.Current.Version() != myschema.Current.Version() {
		t.Error("the dialects have different versions, but a library sends the same to both")
	}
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
	for version := 1; version <= pgschema.Current.Version(); version++ {
		onBoth(t, func(d *database) {
			current := d.source
			d.source = schema.MustLoad(os.DirFS(fixture(either(d, "pgschema", "myschema"), version)))
			must(d, d.setup())
			released := slices.DeleteFunc(d.signatures(), unstableRoutine.MatchString)
			d.do(d.root, "INSERT INTO $.participant (name, incarnation, cluster_id, term) VALUES ('p', 'released', 'c1', 7)")

			d.source = current
			a := d.setUpAndServe()
			if id, err := a.Identity(d.Context()); err != nil || id.Incarnation != "released" {
				d.Errorf("the participant's identity is %+v, %v", id, err)
			}
			d.commit(a, d.prepare())

			// An old library must also work in a database that never had its version.
			fresh := newDatabase(d.T, d.isPostgres)
			must(d, fresh.setup())
			upgraded := d.signatures()
			installed := fresh.signatures()
			for _, signature := range released {
				if !slices.Contains(upgraded, signature) || !slices.Contains(installed, signature) {
					d.Errorf("version %d had %s", version, signature)
				}
			}
		})
	}
}
