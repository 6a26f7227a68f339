package database

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// programs returns a new directory with empty executables of the given names.
func programs(t *testing.T, names ...string) string {
	t.Helper()
	dir := t.TempDir()
	for _, name := range names {
		if err := os.WriteFile(filepath.Join(dir, name), []byte("#!/bin/sh\n"), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

// Find names each missing server and its packages.
func TestFind(t *testing.T) {
	defer func(saved []string) { places = saved }(places)
	places = nil
	for name, tc := range map[string]struct {
		programs, packages []string
		message            string
	}{
		"both installed": {[]string{"postgres", "initdb", "mariadbd", "mariadb-install-db"}, nil, ""},
		"no PostgreSQL":  {[]string{"mariadbd", "mariadb-install-db"}, []string{"postgresql"}, "missing: PostgreSQL. "},
		"no MariaDB":     {[]string{"postgres", "initdb"}, []string{"mariadb-server-core", "mariadb-client-core"}, "missing: MariaDB. "},
		"half of each":   {[]string{"postgres", "mariadbd"}, []string{"postgresql", "mariadb-server-core", "mariadb-client-core"}, "missing: PostgreSQL and MariaDB. "},
	} {
		t.Setenv("PATH", programs(t, tc.programs...))
		err := Find()
		missing, _ := errors.AsType[*Missing](err)
		switch {
		case tc.packages == nil && err != nil:
			t.Errorf("%s: %v", name, err)
		case tc.packages != nil && (missing == nil || !slices.Equal(missing.Packages, tc.packages) || !strings.Contains(err.Error(), tc.message)):
			t.Errorf("%s: got %v", name, err)
		}
	}
}

// The PostgreSQL in $PATH is preferred. Otherwise the newest is found under the names of Debian and of Homebrew.
func TestFindPostgres(t *testing.T) {
	defer func(saved []string) { places = saved }(places)
	selected := programs(t, "postgres", "initdb")
	for _, prefix := range []string{"", "postgresql@"} {
		root := t.TempDir()
		places = []string{root + "/*/bin"}
		for _, version := range []string{"9", "14", "17"} {
			if err := os.CopyFS(filepath.Join(root, prefix+version, "bin"), os.DirFS(selected)); err != nil {
				t.Fatal(err)
			}
		}
		for path, want := range map[string]string{selected: selected, "": filepath.Join(root, prefix+"17", "bin")} {
			t.Setenv("PATH", path)
			if dir, err := findPostgres(); err != nil || dir != want {
				t.Errorf("with PATH=%s: found %q, %v; want %q", path, dir, err, want)
			}
		}
	}
}
