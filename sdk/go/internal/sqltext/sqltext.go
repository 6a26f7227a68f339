// Package sqltext finds out what the text of a statement says about its effects. sdk/testdata/statements.json defines
// the result for the libraries of all languages.
//
// A stored function can hide any effect. So a trait may make the library more careful, but a missing one proves nothing.
package sqltext

import (
	"slices"
	"strings"
)

// SQL is a text with one or more statements, and its arguments.
type SQL struct {
	Text string
	Args []any
}

// Traits is what statements do, as far as their text tells.
type Traits struct {
	Control     bool // begins or ends a transaction, or removes the guards of a branch
	Notify      bool // uses PostgreSQL's notifications
	SessionLock bool // takes a session lock that cannot be kept until the global commit
	Read        bool // is a query
	Write       bool // may write or lock
	DML         bool // starts with INSERT, UPDATE, DELETE or REPLACE
	NonDML      bool // starts with anything else; several statements can have both traits
	ContainsDML bool // has INSERT, UPDATE, DELETE or MERGE anywhere, as in a WITH clause
	Session     bool // changes the state of the session
	OwnWait     bool // limits its own wait for locks

	AdvisoryLock, AdvisoryUnlock bool // takes or releases a session lock of PostgreSQL

	// The PostgreSQL settings that are changed for the transaction and for the session. The names are safe in a literal.
	LocalSettings, SessionSettings []string
	UnknownSetting                 bool // one may be changed for the transaction, but its name or scope is computed
	UnknownSessionSetting          bool // one is changed for the session, but its name is computed

	Isolation  string // the level that SET gives the transaction or the session
	Savepoints []Savepoint
}

// Savepoint is a statement about a savepoint.
type Savepoint struct {
	Action Action
	Name   string // quoted, and equal for all spellings of one name
}

// Action is what a statement does with a savepoint.
type Action int

// The statements SAVEPOINT, RELEASE and ROLLBACK TO.
const (
	Set Action = iota
	Release
	RollbackTo
)

// Analyze returns the combined traits of all statements. The database is PostgreSQL, or else MariaDB or MySQL.
func Analyze(postgres bool, batch ...SQL) Traits {
	a := analysis{postgres: postgres}
	for _, sql := range batch {
		a.args = sql.Args
		for _, statement := range tokenize(sql.Text, postgres).statements() {
			a.command(statement)
			a.clauses(statement)
		}
	}

	// The library saves settings only between texts, so it would miss the session's value of one that gets both scopes.
	for _, name := range a.LocalSettings {
		a.UnknownSetting = a.UnknownSetting || slices.Contains(a.SessionSettings, name)
	}

	// It also keeps locks only between texts.
	a.SessionLock = a.SessionLock || a.AdvisoryLock && a.AdvisoryUnlock
	return a.Traits
}

type analysis struct {
	Traits
	postgres bool
	args     []any
}

// command looks at the first words of a statement.
func (a *analysis) command(ts tokens) {
	for ts.at(0).is("(") {
		ts = ts[1:]
	}
	verb, second := ts.at(0), ts.at(1)
	if verb.is("set") {
		a.isolation(ts)
	}

	dml := verb.is("insert", "update", "delete", "replace")
	a.NonDML = a.NonDML || len(ts) > 0 && !dml

	switch {
	case len(ts) == 0:
	case verb.is("select", "with", "values", "table", "show"):
		a.Read = true
	case dml:
		a.Write, a.DML = true, true
	case verb.is("savepoint"):
		a.savepoint(Set, ts)
	case verb.is("release"):
		a.savepoint(Release, ts)
	case verb.is("rollback") && (second.is("to") || ts.at(2).is("to")):
		a.savepoint(RollbackTo, ts)
	case verb.is("commit", "rollback"), verb.is("begin") && !second.is("not"), verb.is("start", "prepare") && second.is("transaction"):
		a.Control = true
	case verb.is("set") && second.is("transaction"):
		a.Write = true
	case a.postgres:
		a.postgresCommand(ts)
	default:
		a.mysqlCommand(ts)
	}
}

func (a *analysis) postgresCommand(ts tokens) {
	switch verb, second := ts.at(0), ts.at(1); {
	case verb.is("end", "abort"), verb.is("close", "reset", "discard") && second.is("all"):
		a.Control = true
	case verb.is("notify", "listen", "unlisten"):
		a.Notify = true
	case verb.is("set", "reset") && !second.is("constraints"):
		a.set(ts.from(1))
	case verb.is("do"):
		a.Write = true
		for _, t := range ts {
			if t.kind == literal {
				a.block(tokenize(t.text, true))
			}
		}
	default:
		a.Write = true
	}
}

// block looks into the body of DO.
func (a *analysis) block(ts tokens) {
	a.clauses(ts)
	for i, t := range ts {
		startsStatement := ts.at(i-1).is(";", "begin", "then", "else", "loop")
		if startsStatement && t.is("set", "reset", "notify", "listen", "unlisten") {
			a.postgresCommand(ts[i:])
		}
	}
}

func (a *analysis) mysqlCommand(ts tokens) {
	switch verb, second := ts.at(0), ts.at(1); {
	case verb.is("xa"):
		a.Control = true
	case verb.is("lock"):
		a.SessionLock = true
	case verb.is("use"), verb.is("set") && !second.is("statement"):
		a.Session = true
	default:
		a.Write = true
	}
}

func (a *analysis) savepoint(action Action, ts tokens) {
	name := ts[len(ts)-1].text
	if a.postgres {
		name = `"` + name + `"`
	} else {
		name = "`" + strings.ToLower(name) + "`"
	}
	a.Savepoints = append(a.Savepoints, Savepoint{action, name})
}

// clauses looks for what may appear anywhere in a statement.
func (a *analysis) clauses(ts tokens) {
	for i, t := range ts {
		before, after := ts.at(i-1), ts.at(i+1)
		if after.is("(") && t.name() != "" {
			a.call(t.name(), ts.from(i+2))
		}

		switch {
		case t.is("update", "share") && before.is("for", "key", "in"):
			a.Write = true
		case t.is("insert", "update", "delete"), t.is("merge") && after.is("into"):
			a.Write, a.ContainsDML = true, true
		case t.is("nowait"):
			a.OwnWait = true
		case a.postgres:
		case t.is("wait") && before.is("update", "mode"), t.is("innodb_lock_wait_timeout", "lock_wait_timeout") && ts[0].is("set") && after.is("=", ":"):
			a.OwnWait = true
		case t.is(":") && after.is("="), t.is("into") && after.is("@"):
			a.Session = true
		}
	}
}

// call looks at a function call. rest follows its opening parenthesis.
func (a *analysis) call(function string, rest tokens) {
	if !a.postgres {
		a.SessionLock = a.SessionLock || function == "get_lock"
		return
	}

	switch function {
	case "pg_notify":
		a.Notify = true
	case "pg_advisory_lock", "pg_advisory_lock_shared", "pg_try_advisory_lock", "pg_try_advisory_lock_shared":
		a.AdvisoryLock = true
	case "pg_advisory_unlock", "pg_advisory_unlock_shared", "pg_advisory_unlock_all":
		a.AdvisoryUnlock = true
	case "pg_advisory_xact_lock", "pg_advisory_xact_lock_shared", "pg_try_advisory_xact_lock", "pg_try_advisory_xact_lock_shared":
		a.Write = true
	case "set_config":
		a.setConfig(rest.arguments())
	}
}
