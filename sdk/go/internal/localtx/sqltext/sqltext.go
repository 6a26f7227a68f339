// Package sqltext scans SQL to determine whether it may write, take locks, change settings, and so on. These properties
// are called traits, and sdk/testdata/statements.json specifies them for all Concordat libraries.
//
// A stored function can hide any effect: SELECT debit(1) looks like a read. A trait may therefore make the library more
// cautious, but the absence of a trait proves nothing.
package sqltext

import "github.com/concordat-tx/concordat/sdk/go/internal/branch"

// SQL is a string of one or more statements, with its arguments.
type SQL struct {
	Text string
	Args []any
}

// Traits describes the effects that are visible in the text of one or more statements.
type Traits struct {
	Control     bool // begins or ends a transaction, or resets session state that the library relies on
	Notify      bool // uses PostgreSQL's notifications
	SessionLock bool // takes a session lock that cannot be kept until the global commit
	Read        bool // is a query
	PlainRead   bool // is a query without apparent side effects; see sdk/testdata/plain-reads.json
	Write       bool // may write or lock
	DML         bool // starts with INSERT, UPDATE, DELETE or REPLACE
	NonDML      bool // starts with anything else; a batch can be both DML and NonDML
	ContainsDML bool // contains INSERT, UPDATE, DELETE or MERGE anywhere, as in a WITH clause, or is a SELECT INTO a table
	Session     bool // changes the state of the session
	OwnWait     bool // sets its own lock timeout, as with NOWAIT
	DefaultWait bool // its last change of the lock timeout removes the application's limit, as RESET does

	AdvisoryLock, AdvisoryUnlock bool // takes or releases a PostgreSQL session-level advisory lock

	ReadsID          bool // reads LAST_INSERT_ID() in MariaDB and MySQL
	ReadsSequence    bool // reads the session's last value of a sequence, as currval does
	GeneratesID      bool // calls a function that changes either, such as nextval; a write may change them too
	MayInsert        bool // starts with anything but SELECT, UPDATE or DELETE
	ReadsDiagnostics bool // asks about the previous statement, as ROW_COUNT() does in MariaDB and MySQL
	NamesReadOnly    bool // contains READ ONLY or the variable for it, in MariaDB and MySQL

	// The PostgreSQL settings changed for the transaction and for the session. The names are safe in SQL literals.
	LocalSettings, SessionSettings []string
	UnknownSetting                 bool // may change a local setting whose name or scope is not a constant
	UnknownSessionSetting          bool // changes a session setting whose name is not a constant

	NeedsMode bool // has several readings, of which these traits describe the likeliest; see AnalyzeInMode

	Isolation  string // the isolation level chosen by a SET statement, for the transaction or the session
	Savepoints []Savepoint
	Accesses   []Access // in order; only in MariaDB and MySQL
	Statements int      // the number of statements that are not empty

	// The tokens of those statements, and the rules by which they were read.
	statements []tokens
	grammar    grammar
	escaping   escaping
}

// Savepoint describes a statement that sets, releases or rolls back to a savepoint.
type Savepoint struct {
	Action Action
	Name   string // quoted and normalized, so that equivalent spellings compare equal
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
	return analyze(grammars[syntax], escapings[syntax], batch)
}

// AnalyzeInMode is like Analyze, for a session that has answered SelectMode with mode.
func AnalyzeInMode(syntax branch.Syntax, mode string, batch ...SQL) Traits {
	return analyze(grammars[syntax], []escaping{escapingIn(mode)}, batch)
}

func analyze(g grammar, possible []escaping, batch []SQL) Traits {
	a := analysis{Traits: Traits{grammar: g, escaping: possible[0]}, escapings: possible}
	onlyPlainReads := true
	for _, sql := range batch {
		a.args = sql.Args
		for i, statement := range a.read(sql.Text).statements() {
			a.isFirst = i == 0
			a.Statements++
			a.statements = append(a.statements, statement)
			a.command(statement)
			a.clauses(statement)
			a.Accesses = append(a.Accesses, a.grammar.accesses(statement)...)
			onlyPlainReads = onlyPlainReads && a.grammar.isPlainRead(statement)
		}
	}

	// To undo SET LOCAL when a local transaction ends, the library must first save the setting's previous value. If one
	// batch runs SET and then SET LOCAL on the same setting, that value is visible only between the two statements. The
	// library cannot run a query in the middle of a batch, so report the setting as unknown.
	a.UnknownSetting = a.UnknownSetting || overlap(a.LocalSettings, a.SessionSettings)

	// An advisory lock must last until the global commit, so the library acquires it a second time before the
	// application releases it. That is impossible if one batch both takes and releases the lock.
	a.SessionLock = a.SessionLock || a.AdvisoryLock && a.AdvisoryUnlock

	a.PlainRead = onlyPlainReads && a.Read && !a.hasEffect()
	return a.Traits
}

// A grammar implements the parts of the analysis that differ between databases.
type grammar interface {
	// next reads a token. It returns the zero token for whitespace and comments.
	next(s *scanner) token
	// command analyzes statements other than queries, DML, transaction control and savepoint commands.
	command(a *analysis, ts tokens)
	// clauses analyzes the constructs that only this database has, and that can appear anywhere in a statement.
	clauses(a *analysis, ts tokens)
	// isPlainRead reports whether a statement has the syntax required for Traits.PlainRead.
	isPlainRead(ts tokens) bool
	// accesses returns a statement's part of Traits.Accesses.
	accesses(ts tokens) []Access
	// savepointName quotes and normalizes a name for Savepoint.Name.
	savepointName(name string) string
	// nameQuote returns the character that quotes an identifier.
	nameQuote() string
}

var grammars = [...]grammar{branch.PostgresSyntax: postgres{}, branch.MySQLSyntax: mysql{}}

// analysis accumulates the traits of a batch while its statements are scanned.
type analysis struct {
	Traits
	escapings []escaping // those that the session may have
	args      []any      // the arguments of the SQL being scanned
	isFirst   bool       // the statement being scanned is the first of its SQL string
	depth     int        // the number of DO blocks around the statement being scanned
}

// command classifies a statement by its first words.
func (a *analysis) command(ts tokens) {
	ts = ts.fromVerb()
	verb, second := ts.at(0), ts.at(1)
	if verb.is("set") {
		a.isolation(ts)
	}

	dml := verb.is("insert", "update", "delete", "replace")
	a.NonDML = a.NonDML || !dml
	a.MayInsert = a.MayInsert || !verb.is("select", "update", "delete")

	switch {
	case len(ts) == 0:
	case ts.isQuery():
		a.Read = true
	case dml:
		a.Write = true
		a.DML = true
	case verb.is("savepoint"):
		a.savepoint(Set, ts)
	case verb.is("release"):
		a.savepoint(Release, ts)
	case verb.is("rollback") && (second.is("to") || ts.at(2).is("to")):
		a.savepoint(RollbackTo, ts)
	case verb.is("begin") && ts.at(2).is("atomic"): // MariaDB's BEGIN NOT ATOMIC starts a block, not a transaction
		a.Write = true
	case verb.is("begin", "commit", "rollback"), verb.is("start") && second.is("transaction"):
		a.Control = true
	default:
		a.grammar.command(a, ts)
	}
}

func (a *analysis) savepoint(action Action, ts tokens) {
	name := a.grammar.savepointName(ts[len(ts)-1].text)
	a.Savepoints = append(a.Savepoints, Savepoint{action, name})
}

// fromVerb returns a statement without its leading parentheses.
func (ts tokens) fromVerb() tokens {
	for ts.at(0).is("(") {
		ts = ts[1:]
	}
	return ts
}

func (ts tokens) isQuery() bool {
	return ts.fromVerb().at(0).is("select", "with", "values", "table", "show")
}

// startsDML reports whether the INSERT, UPDATE, DELETE or MERGE at i is a verb, rather than the name of a function, a
// column or a variable.
func (ts tokens) startsDML(i int, inQuery bool) bool {
	before, t, after := ts.at(i-1), ts[i], ts.at(i+1)
	if before.is(".", "@") || after.is(")", ",") || after.is("(") && !t.is("update") || t.is("merge") && !after.is("into") {
		return false
	}

	// In a query, DML begins only in or after a WITH clause, which may end with SEARCH … SET a or CYCLE … USING a.
	return !inQuery || before.is("(", ")") || ts.at(i-2).is("set", "using")
}

// locksRows reports whether the token at i is the UPDATE or SHARE of a locking clause, such as FOR UPDATE.
func (ts tokens) locksRows(i int) bool {
	before := ts.at(i - 1)
	return ts[i].is("update", "share") &&
		(before.is("for") || before.is("key") && ts.at(i-2).is("for", "no") || before.is("in") && ts.at(i+1).is("mode"))
}

// function returns the name of the function that is called at i, or "".
func (ts tokens) function(i int) string {
	if !ts.at(i + 1).is("(") {
		return ""
	}
	return ts[i].name()
}

// clauses looks for keywords and function calls that can appear anywhere in a statement.
func (a *analysis) clauses(ts tokens) {
	isQuery := ts.isQuery()

	// NOWAIT and WAIT are keywords only in DDL and after a request for a lock. Elsewhere they are names.
	mayWait := ts.at(0).is("alter", "create", "drop", "optimize", "rename", "truncate")

	for i, t := range ts {
		before, after := ts.at(i-1), ts.at(i+1)
		switch function := ts.function(i); {
		case ts.locksRows(i):
			a.Write = true
			mayWait = true
		case t.is("lock"):
			mayWait = true
		case t.is("insert", "update", "delete", "merge") && ts.startsDML(i, isQuery):
			a.Write = a.Write || isQuery // any other statement is classified by its command
			a.ContainsDML = true
		case t.is("nowait") && !before.is("."), t.is("wait") && (after.isNumber() || after.is("?")):
			a.OwnWait = a.OwnWait || mayWait
		case function == "nextval", function == "setval", t.is("value") && before.is("next") && after.is("for"):
			a.GeneratesID = true
		case function == "currval", function == "lastval", t.is("value") && before.is("previous") && after.is("for"):
			a.ReadsSequence = true
		}
	}
	a.grammar.clauses(a, ts)
}
