package sqltext

// postgres is the grammar of PostgreSQL.
type postgres struct{}

func (postgres) next(s *scanner) token {
	switch {
	case s.skip("--"):
		s.takeWhile(func(c byte) bool { return c != '\n' && c != '\r' })
	case s.skip("/*"):
		s.skipNestedComment()
	case s.skip("'"):
		return token{literal, s.quoted('\'', false)}
	case s.skip("E'"), s.skip("e'"):
		return token{literal, s.quoted('\'', true)}
	case s.skip(`"`):
		return token{quotedName, s.quoted('"', false)}
	case s.skip("$"):
		return s.afterDollar()
	default:
		return s.unquoted()
	}
	return token{}
}

func (g postgres) command(a *analysis, ts tokens) {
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
				g.block(a, tokenize(t.text, g))
			}
		}
	default:
		a.Write = true
	}
}

// block analyzes the body of a DO statement.
func (g postgres) block(a *analysis, ts tokens) {
	a.clauses(ts)
	for i, t := range ts {
		startsStatement := ts.at(i-1).is(";", "begin", "then", "else", "loop")
		if startsStatement && t.is("set", "reset", "notify", "listen", "unlisten") {
			g.command(a, ts[i:])
		}
	}
}

func (postgres) clause(*analysis, tokens, int) {}

func (postgres) call(a *analysis, function string, rest tokens) {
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

func (postgres) savepointName(name string) string { return `"` + name + `"` }
