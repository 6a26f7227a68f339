package sqltext

// Mode has the options of a transaction.
type Mode struct {
	Isolation string // such as "READ COMMITTED", or empty for the default
	ReadOnly  bool
	ReadWrite bool // it overrides a session's read-only default
}

// Control is a text that does nothing but begin or end a transaction.
type Control struct {
	Begin, Commit bool // neither for a rollback
	Mode          Mode
}

// ParseControl reports whether text is such a statement. It is asked before the database is known, so it uses the
// lexical rules of PostgreSQL. A statement that it misses has the trait Control, and is refused.
func ParseControl(text string) (c Control, ok bool) {
	// Nearly every text is something else, which its first token shows.
	s, verb := scanner{rest: text}, token{}
	for verb.kind == none && s.rest != "" {
		verb = postgres{}.next(&s)
	}
	if !verb.is("begin", "start", "commit", "end", "rollback", "abort") {
		return Control{}, false
	}
	c.Begin, c.Commit = verb.is("begin", "start"), verb.is("commit", "end")

	rest := tokenize(s.rest, postgres{})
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
