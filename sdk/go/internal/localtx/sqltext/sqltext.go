// Package sqltext finds out what the text of a statement says about its effects. sdk/testdata/statements.json defines
// the result for the libraries of all languages.
//
// A stored function can hide any effect. So a trait may make the library more careful, but a missing one proves nothing.
package sqltext

import (
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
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
	PlainRead   bool // only queries, and calls nothing but a few built-in functions; sdk/testdata/plain-reads.json defines it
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

// Analyze returns the combined traits of all statements.
func Analyze(syntax branch.Syntax, batch ...SQL) Traits {
	a := analysis{grammar: grammars[syntax]}
	onlyPlainReads := true
	for _, sql := range batch {
		a.args = sql.Args
		for _, statement := range tokenize(sql.Text, a.grammar).statements() {
			a.command(statement)
			a.clauses(statement)
			onlyPlainReads = onlyPlainReads && a.grammar.isPlainRead(statement)
		}
	}

	// The library saves settings only between texts, so it would miss the session's value of one that gets both scopes.
	for _, name := range a.LocalSettings {
		a.UnknownSetting = a.UnknownSetting || slices.Contains(a.SessionSettings, name)
	}

	// It also keeps locks only between texts.
	a.SessionLock = a.SessionLock || a.AdvisoryLock && a.AdvisoryUnlock

	a.PlainRead = onlyPlainReads && a.Read && !a.hasEffect()
	return a.Traits
}

// A grammar has what differs between the syntaxes.
type grammar interface {
	// next reads a token. It returns none for a space or a comment.
	next(s *scanner) token
	// command looks at a statement that is neither a query, nor DML, nor about a transaction or a savepoint.
	command(a *analysis, ts tokens)
	// clause looks at the token i of a statement.
	clause(a *analysis, ts tokens, i int)
	// call looks at a function call. rest follows its opening parenthesis.
	call(a *analysis, function string, rest tokens)
	// isPlainRead reports whether the words of a statement allow the trait PlainRead.
	isPlainRead(ts tokens) bool
	// savepointName returns a name as for Savepoint.Name.
	savepointName(name string) string
}

var grammars = [...]grammar{branch.PostgresSyntax: postgres{}, branch.MySQLSyntax: mysql{}}

type analysis struct {
	Traits
	grammar grammar
	args    []any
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
	default:
		a.grammar.command(a, ts)
	}
}

func (a *analysis) savepoint(action Action, ts tokens) {
	name := a.grammar.savepointName(ts[len(ts)-1].text)
	a.Savepoints = append(a.Savepoints, Savepoint{action, name})
}

// clauses looks for what may appear anywhere in a statement.
func (a *analysis) clauses(ts tokens) {
	for i, t := range ts {
		before, after := ts.at(i-1), ts.at(i+1)
		if after.is("(") && t.name() != "" {
			a.grammar.call(a, t.name(), ts.from(i+2))
		}

		switch {
		case t.is("update", "share") && before.is("for", "key", "in"):
			a.Write = true
		case t.is("insert", "update", "delete"), t.is("merge") && after.is("into"):
			a.Write, a.ContainsDML = true, true
		case t.is("nowait"):
			a.OwnWait = true
		default:
			a.grammar.clause(a, ts, i)
		}
	}
}
