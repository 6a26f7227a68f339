package upgrade

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// upgradeDev starts 'concordat dev' on the data of an older release. That release's quickstart must still work with the
// new library, and also as it was built, if the routines serve that library.
func upgradeDev(t *testing.T, s servers, tree string, older release) {
	newer := thisTree()
	databases := s.newDatabases(t, "")
	execute(t, databases[0].admin, "CREATE DATABASE payments", "CREATE DATABASE seats")
	payments, seats := open(t, "pgx", s.postgres.AdminDSN("payments")), open(t, "pgx", s.postgres.AdminDSN("seats"))
	execute(t, payments, "CREATE TABLE accounts (name text, balance int)", "INSERT INTO accounts VALUES ('ann', 500)")
	execute(t, seats, "CREATE TABLE seats (name text, passenger text)", "INSERT INTO seats VALUES ('1A'), ('2A'), ('3A')")

	host, port, _ := strings.Cut(s.postgres.Address(), ":")
	env := []string{"HOME=" + t.TempDir(), "PGHOST=" + host, "PGPORT=" + port, "PGUSER=admin", "PGPASSWORD=" + s.postgres.Password()}
	dev := func(with release, dir string, env []string, args ...string) {
		t.Helper()
		_, err := output(env, with.binary, slices.Concat([]string{"dev", "--data-dir", dir}, args)...)
		must(t, err)
	}

	dir := t.TempDir()
	book := func(with release, quickstart, seat string) {
		t.Helper()
		dev(with, dir, env, "--postgres", "payments=postgres:///payments", "--postgres", "seats=postgres:///seats", "--", quickstart, "ann", seat)
	}
	source := filepath.Join(tree, "docs/examples/quickstart/main.go")
	quickstart := buildWithLibrary(t, source, tree)
	book(older, quickstart, "1A")
	upgraded := buildWithLibrary(t, source, root)
	if !older.hasSupportedLibraries {
		quickstart = upgraded
	}
	book(newer, quickstart, "2A")
	book(newer, upgraded, "3A")
	got := slices.Concat(lastColumn(t, payments, "SELECT balance FROM accounts"), lastColumn(t, seats, "SELECT passenger FROM seats"))
	if !slices.Equal(got, []string{"140", "ann", "ann", "ann"}) {
		t.Errorf("after three bookings, the balance and the passengers are %v", got)
	}

	applications := map[release]string{older: buildWithLibrary(t, applicationSource, tree)}
	if applications[newer] = applications[older]; !older.hasSupportedLibraries {
		applications[newer] = buildWithLibrary(t, applicationSource, root)
	}
	for _, d := range databases[1:] {
		dir := t.TempDir()
		dsn := strings.Replace(d.adminDSN, ":"+d.password, "", 1)
		transfer := func(with release, name string) {
			t.Helper()
			dev(with, dir, append(env, "MYSQL_PWD="+d.password), "--mysql", "bank="+dsn, "--kv", "store", "--",
				applications[with], "-once", "interactive", name, "store", "bank=mysql="+d.dsn(d.name))
		}
		transfer(older, "dev-before")
		transfer(newer, "dev-since")
		if got := d.ledger(t); !slices.Equal(got, []string{"dev-before-1", "dev-since-1"}) {
			t.Errorf("%s has the transfers %v", d.participant, got)
		}
	}
}
