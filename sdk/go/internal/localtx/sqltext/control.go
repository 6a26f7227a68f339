package sqltext

// Some applications and ORMs send BEGIN, COMMIT and ROLLBACK as SQL instead of using the driver's API. Inside a run,
// these statements must not reach the database, where they would end the branch. This file recognizes them, so that an
// adapter can use a savepoint instead.

// Mode contains the options of a transaction.
type Mode struct {
	Isolation string // such as "READ COMMITTED", or empty for the default
	ReadOnly  bool
	ReadWrite bool // overrides a session's read-only default
}

// Control describes an SQL string that only begins, commits or rolls back a transaction.
type Control struct {
	Begin, Commit bool // both false for a rollback
	Mode          Mode
}

// ParseControl parses a plain BEGIN, COMMIT or ROLLBACK. It runs before the type of database is known, so it uses
// PostgreSQL's lexical rules. Any variant that it misses is later flagged as Traits.Control and rejected.
func ParseControl(text string) (c Control, ok bool) {
	// Check the first token before tokenizing the rest, because most statements are something else.
	s := scanner{rest: text}
	verb := token{}
	for verb.kind == none && s.rest != "" {
		verb = postgres{}.next(&s)
	}
	if !verb.is("begin", "start", "commit", "end", "rollback", "abort") {
		return Control{}, false
	}
	c.Begin = verb.is("begin", "start")
	c.Commit = verb.is("commit", "end")

	rest := tokenize(s.rest, postgres{}, inNoQuotes).tokens
	if rest.at(0).is("work", "transaction") {
		rest = rest[1:]
	}
	if c.Begin {
		c.Mode, rest = transactionMode(rest)
	}
	rest.cut(";")
	return c, len(rest) == 0
}

// transactionMode reads the options at the start of ts.
func transactionMode(ts tokens) (mode Mode, rest tokens) {
	for {
		switch {
		case ts.cut("isolation", "level", "read", "uncommitted"):
			mode.Isolation = "READ UNCOMMITTED"
		case ts.cut("isolation", "level", "read", "committed"):
			mode.Isolation = "READ COMMITTED"
		case ts.cut("isolation", "level", "repeatable", "read"):
			mode.Isolation = "REPEATABLE READ"
		case ts.cut("isolation", "level", "serializable"):
			mode.Isolation = "SERIALIZABLE"
		case ts.cut("read", "only"):
			mode.ReadOnly = true
		case ts.cut("read", "write"):
			mode.ReadWrite = true
		case ts.cut(","):
		default:
			return mode, ts
		}
	}
}
