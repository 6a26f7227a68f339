package sqltext

// postgres implements grammar for PostgreSQL. Its methods record what a statement may do in the fields of Traits.
type postgres struct{}

// next reads one token. It returns the zero token for whitespace and comments.
func (postgres) next(s *scanner) token {
	switch {
	case s.skip("--"):
		s.takeWhile(func(c byte) bool { return c != '\n' && c != '\r' })
	case s.skip("/*"):
		s.skipNestedComment()
	case s.skip("'"):
		return s.quotedByMode(literal, "'")
	case s.skip("E'"), s.skip("e'"): // these strings treat a backslash as an escape in every mode
		return s.quoted(literal, '\'', true)
	case s.skip(`"`):
		return s.quoted(quotedName, '"', false)
	case s.skip("$"):
		return s.afterDollar()
	default:
		return s.unquoted()
	}
	return token{}
}

// command classifies a statement that the shared rules do not recognize. An unknown command is assumed to write.
func (g postgres) command(a *analysis, ts tokens) {
	switch verb, second := ts.at(0), ts.at(1); {
	case verb.is("end", "abort"), verb.is("close", "reset", "discard") && second.is("all"):
		// END and ABORT mean COMMIT and ROLLBACK. CLOSE ALL, RESET ALL and DISCARD ALL would clear session state that
		// protects the branch.
		a.Control = true
	case verb.is("notify", "listen", "unlisten"):
		a.Notify = true
	case verb.is("set") && second.is("constraints"):
		a.Write = true
		a.setConstraints(ts.from(2))
	case verb.is("set", "reset"):
		a.set(ts.from(1))
	case verb.is("do"): // the body of a DO block is a string literal that contains more code
		a.Write = true
		for _, t := range ts {
			if t.kind == literal {
				g.block(a, a.read(t.text))
			}
		}
	default:
		a.Write = true
	}
}

// block scans the PL/pgSQL body of a DO statement for function calls, setting changes and notifications. A keyword
// counts only at the start of a statement, so that the SET in an UPDATE is not taken for a setting.
func (g postgres) block(a *analysis, ts tokens) {
	a.clauses(ts)
	for i, t := range ts {
		startsStatement := ts.at(i-1).is(";", "begin", "then", "else", "loop")
		if startsStatement && t.is("set", "reset", "notify", "listen", "unlisten") {
			g.command(a, ts[i:])
		}
	}
}

// clause does nothing, because the shared rules cover all the PostgreSQL clauses that matter.
func (postgres) clause(*analysis, tokens, int) {}

// call recognizes the built-in functions that notify, lock or change a setting. rest contains the tokens after the
// opening parenthesis.
func (postgres) call(a *analysis, function string, rest tokens) {
	switch function {
	case "pg_notify":
		a.Notify = true
	case "pg_advisory_lock", "pg_advisory_lock_shared", "pg_try_advisory_lock", "pg_try_advisory_lock_shared":
		a.AdvisoryLock = true
	case "pg_advisory_unlock", "pg_advisory_unlock_shared", "pg_advisory_unlock_all":
		a.AdvisoryUnlock = true
	case "pg_advisory_xact_lock", "pg_advisory_xact_lock_shared", "pg_try_advisory_xact_lock", "pg_try_advisory_xact_lock_shared":
		a.Write = true // like a row lock, this lock must last until the commit
	case "set_config":
		a.setConfig(rest.arguments())
	}
}

func (postgres) savepointName(name string) string { return `"` + name + `"` }
