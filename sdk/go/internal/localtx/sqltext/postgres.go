package sqltext

// deepestBlock limits the scanning of DO blocks within DO blocks, because each level reads its text again.
const deepestBlock = 4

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
		return s.quotedByMode(literal, "'").unescaped(s.escaping != inNoQuotes)
	case s.skip("E'"), s.skip("e'"): // these strings treat a backslash as an escape in every mode
		return s.quoted(literal, '\'', true).unescaped(true)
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
	case verb.is("prepare") && second.is("transaction") && ts.at(2).kind == literal:
		a.Control = true
	case verb.is("notify", "listen", "unlisten"):
		a.Notify = true
	case verb.is("set", "reset"):
		a.set(ts)
	case verb.is("do"): // the body of a DO block is a string literal that contains more code
		a.Write = true
		for _, t := range ts {
			if t.kind == literal && a.depth < deepestBlock {
				g.block(a, a.read(t.text))
			}
		}
	default:
		a.Write = true
	}
}

// block scans the PL/pgSQL body of a DO statement for function calls, setting changes and notifications.
func (g postgres) block(a *analysis, ts tokens) {
	a.depth++
	declares := false // between DECLARE and BEGIN, a piece starts with the name of a variable
	for _, piece := range ts.statements() {
		a.clauses(piece)
		g.command(a, piece.commandInBlock(declares))
		declares = piece.endsInDeclarations(declares)
	}
	a.depth--
}

// commandInBlock returns the SET, notification or nested block at the end of a piece of PL/pgSQL, as in IF a THEN SET b
// = 1, or nil. The SET of an UPDATE is no such command, and nor is a variable or a column that has the name of one.
func (ts tokens) commandInBlock(declares bool) tokens {
	for i, t := range ts {
		after := ts.at(i + 1)
		mayStart := i == 0 && !declares || ts.at(i-1).is("begin", "then", "else", "loop")
		hasOperand := after.is("*") || after.kind != symbol && after.kind != none && !after.is("end", "else", "when")
		if mayStart && hasOperand && t.is("set", "reset", "notify", "listen", "unlisten", "do") {
			return ts[i:]
		}
	}
	return nil
}

// endsInDeclarations reports whether a piece of PL/pgSQL ends between DECLARE and BEGIN, given whether it starts there.
func (ts tokens) endsInDeclarations(declares bool) bool {
	for i, t := range ts {
		if t.is("declare", "begin") && !ts.at(i-1).is(".", "as") {
			declares = t.is("declare")
		}
	}
	return declares
}

// clauses recognizes SELECT INTO, and the built-in functions that notify, lock or change a setting.
func (postgres) clauses(a *analysis, ts tokens) {
	isQuery := ts.isQuery()
	callsSetConfig := false

	for i, t := range ts {
		if isQuery && t.is("into") && !ts.at(i-1).is(".", "as") { // it creates and fills a table
			a.Write = true
			a.ContainsDML = true
		}

		switch ts.function(i) {
		case "pg_notify":
			a.Notify = true
		case "pg_advisory_lock", "pg_advisory_lock_shared", "pg_try_advisory_lock", "pg_try_advisory_lock_shared":
			a.AdvisoryLock = true
		case "pg_advisory_unlock", "pg_advisory_unlock_shared", "pg_advisory_unlock_all":
			a.AdvisoryUnlock = true
		case "pg_advisory_xact_lock", "pg_advisory_xact_lock_shared", "pg_try_advisory_xact_lock", "pg_try_advisory_xact_lock_shared":
			a.Write = true // like a row lock, this lock must last until the commit
		case "set_config":
			callsSetConfig = true
		}
	}

	if callsSetConfig {
		for _, arguments := range ts.callsOf("set_config") {
			a.setConfig(arguments)
		}
	}
}

func (postgres) savepointName(name string) string { return `"` + name + `"` }
