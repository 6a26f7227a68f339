// Package schema installs, upgrades and removes Concordat's tables and routines in a SQL database. It is not public:
// its API may change in any release. It has what PostgreSQL (pgschema) and MariaDB and MySQL (myschema) share.
//
// Only an administrator's command changes a schema. Agents check it, and refuse an incompatible one. If they installed
// it themselves, a wrong DSN would change a production database, and an old agent would put old routines back. The
// application's migration tool must not install it either, because the application would own code that the agent runs.
//
// Tables are stored data, and have a version. To change one, add a file to the migrations directory of both dialects. The file
// ends by recording its number, and the oldest version whose agents still work. A migration is never edited.
//
// Routines are code, and have a revision, which revisions.txt records for each dialect. A routine keeps its signature, because
// services upgrade their libraries months after the database. docs/CONTRIBUTING.md has the steps for both kinds of change.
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

// Source is the SQL of one release's schema.
type Source struct {
	// Migrations change the tables. Migrations[i] leads from version i to version i+1, and runs once.
	Migrations []string
	// Routines creates or replaces the routines. It follows the migrations, and may be repeated.
	Routines string
	// ServerRoutines has the additional routines of each kind of server, such as "mariadb", if several kinds share the schema.
	ServerRoutines map[string]string
	// Revision is that of the routines. The routines store it themselves, so it stays true when rows are copied or replicated.
	Revision int
	// Released has the lines of revisions.txt.
	Released []string
}

// MustLoad reads migrations/*.sql, routines.sql or routines/*.sql, routines_SERVER.sql and revisions.txt. The files of a
// directory apply in the order of their names. It panics if a file cannot be read.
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

	source.Released = strings.Split(strings.Join(readAll("revisions.txt"), ""), "\n")
	for _, line := range source.Released {
		_, _ = fmt.Sscanf(line, "revision %d", &source.Revision) // other lines leave it unchanged
	}
	return source
}

// Version is the number of the last migration.
func (s Source) Version() int { return len(s.Migrations) }

// Installed is what setup has recorded in a database. It is zero before the first setup.
type Installed struct {
	Version     int
	OldestAgent int // the oldest Source.Version of an agent that works with this schema
	Revision    int // of the routines; 0 if they are missing, or predate schema version 7
}

// Describe returns the version and the revision, for a message.
func (i Installed) Describe() string {
	return fmt.Sprintf("version %d, revision %d", i.Version, i.Revision)
}

// Installed returns what a setup with s records, apart from the oldest agent.
func (s Source) Installed() Installed { return Installed{Version: s.Version(), Revision: s.Revision} }

// Predates reports whether a later release has set the database up.
func (s Source) Predates(installed Installed) bool {
	return installed.Version > s.Version() || installed.Revision > s.Revision
}

// Fits returns nil if an agent that was built with s can use the installed schema. Otherwise it says which side to upgrade.
func (s Source) Fits(installed Installed) error {
	switch {
	case installed.Version == 0:
		return ErrNotSetUp
	case installed.Version < s.Version() || installed.Revision < s.Revision:
		return fmt.Errorf("the database has schema %s, and this agent needs %s: upgrade the database with %s of this release",
			installed.Describe(), s.Installed().Describe(), SetupCommand)
	case s.Version() < installed.OldestAgent:
		return fmt.Errorf("the database has schema version %d, which no longer supports agents made for version %d: upgrade the agent",
			installed.Version, s.Version())
	}
	return nil
}

// Pending returns the migrations that a database lacks. It fails if the database is newer, because setup would then
// replace its routines by older ones.
func (s Source) Pending(installed Installed) ([]string, error) {
	if s.Predates(installed) {
		return nil, fmt.Errorf("the database has schema %s, and this program knows only %s. A schema is never downgraded: upgrade this program",
			installed.Describe(), s.Installed().Describe())
	}
	return s.Migrations[installed.Version:], nil
}
