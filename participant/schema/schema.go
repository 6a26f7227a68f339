// Package schema installs, upgrades and removes Concordat's tables and routines in a SQL database. It is not public:
// its API may change in any release. It has what PostgreSQL (pgschema) and MariaDB and MySQL (myschema) share.
//
// Only an administrator's command changes a schema. Agents check it, and refuse an incompatible one. If they installed
// it themselves, a wrong DSN would change a production database, and an old agent would put old routines back. The
// application's migration tool must not install it either, because the application would own code that the agent runs.
//
// To change the schema, add a file to the migrations directory of both dialects, even if only a routine changes. The file ends
// by recording its number, and the oldest version whose agents still work. Every commit of main is a release, so a migration is
// never edited. A routine keeps its signature, because services upgrade their libraries months after the database.
package schema

import (
	"errors"
	"fmt"
	"io/fs"
	"strings"
)

// SetupCommand is the command that errors advise.
const SetupCommand = "'concordat database setup'"

// ErrNotSetUp means that a database lacks the schema, or that the user may not use it.
var ErrNotSetUp = errors.New("the database is not set up for this user: run " + SetupCommand + " with an administrator's DSN")

// Source is the SQL of one version of the schema.
type Source struct {
	// Migrations change the tables. Migrations[i] leads from version i to version i+1, and runs once.
	Migrations []string
	// Routines creates or replaces the routines. It follows the migrations, and may be repeated.
	Routines string
	// ServerRoutines has the additional routines of each kind of server, such as "mariadb", if several kinds share the schema.
	ServerRoutines map[string]string
}

// MustLoad reads migrations/*.sql, routines.sql or routines/*.sql, and routines_SERVER.sql. The files of a directory apply
// in the order of their names. It panics if a file cannot be read.
func MustLoad(files fs.FS) Source {
	read := func(name string) string {
		text, err := fs.ReadFile(files, name)
		if err != nil {
			panic(err)
		}
		return string(text)
	}
	readAll := func(pattern string) (texts []string) {
		names, _ := fs.Glob(files, pattern) // the patterns are valid
		for _, name := range names {
			texts = append(texts, read(name))
		}
		return texts
	}

	source := Source{
		Migrations:     readAll("migrations/*.sql"),
		Routines:       strings.Join(append(readAll("routines.sql"), readAll("routines/*.sql")...), "\n"),
		ServerRoutines: map[string]string{},
	}
	names, _ := fs.Glob(files, "routines_*.sql")
	for _, name := range names {
		server := strings.TrimSuffix(strings.TrimPrefix(name, "routines_"), ".sql")
		source.ServerRoutines[server] = read(name)
	}
	return source
}

// Version is the number of the last migration.
func (s Source) Version() int { return len(s.Migrations) }

// Installed is what the migrations have recorded in a database. It is zero before the first.
type Installed struct {
	Version     int
	OldestAgent int // the oldest Source.Version of an agent that works with this schema
}

// Fits returns nil if an agent that was built with s can use the installed schema. Otherwise it says which side to upgrade.
func (s Source) Fits(installed Installed) error {
	switch {
	case installed.Version == 0:
		return ErrNotSetUp
	case installed.Version < s.Version():
		return fmt.Errorf("the database has schema version %d, and this agent needs %d: upgrade the database with %s of this release",
			installed.Version, s.Version(), SetupCommand)
	case s.Version() < installed.OldestAgent:
		return fmt.Errorf("the database has schema version %d, which no longer supports agents made for version %d: upgrade the agent",
			installed.Version, s.Version())
	}
	return nil
}

// Pending returns the migrations that a database lacks. It fails if the database is newer, because setup would then
// replace its routines by older ones.
func (s Source) Pending(installed Installed) ([]string, error) {
	if installed.Version > s.Version() {
		return nil, fmt.Errorf("the database has schema version %d, and this program knows only %d. A schema is never downgraded: upgrade this program",
			installed.Version, s.Version())
	}
	return s.Migrations[installed.Version:], nil
}
