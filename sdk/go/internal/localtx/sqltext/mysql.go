package sqltext

import "strings"

// mysql implements grammar for MariaDB and MySQL. Its methods record what a statement may do in the fields of Traits.
type mysql struct{}

// next reads one token. It returns the zero token for whitespace and comments.
func (mysql) next(s *scanner) token {
	switch {
	// A line comment starts with "#", or with "--" if whitespace follows.
	case s.skip("#"), strings.HasPrefix(s.rest, "--") && (len(s.rest) == 2 || s.rest[2] <= ' '):
		_, s.rest, _ = strings.Cut(s.rest, "\n")
	case s.skip("/*!"), s.skip("/*M!"): // the server executes the contents of these comments, so scan them as SQL
		s.takeWhile(isDigit) // the minimum server version
		s.inExecutable = true
	case s.inExecutable && s.skip("*/"):
		s.inExecutable = false
	case s.skip("/*"):
		_, s.rest, _ = strings.Cut(s.rest, "*/")
	case s.skip("'"):
		return s.quotedByMode(literal, "'")
	case s.skip(`"`):
		t := s.quotedByMode(literal, `"`)
		if t.kind == literal && strings.HasPrefix(strings.TrimSpace(s.rest), "(") { // a function's name, with ANSI_QUOTES
			t.kind = quotedName
		}
		return t
	case s.skip("`"):
		return s.quoted(quotedName, '`', false)
	default:
		return s.unquoted()
	}
	return token{}
}

// command classifies a statement that the shared rules do not recognize. An unknown command is assumed to write.
func (mysql) command(a *analysis, ts tokens) {
	switch verb, second := ts.at(0), ts.at(1); {
	case verb.is("xa"):
		a.Control = true
	case verb.is("lock"): // LOCK TABLES
		a.SessionLock = true
	case verb.is("use"), verb.is("set") && !second.is("statement"): // SET STATEMENT affects only one statement
		a.Session = true
	default:
		a.Write = true
	}
}

// clauses looks for built-in functions, variables and assignments.
func (mysql) clauses(a *analysis, ts tokens) {
	verb := ts.at(0)
	readsDiagnostics := verb.is("get")

	for i, t := range ts {
		before, after := ts.at(i-1), ts.at(i+1)
		switch function, variable := ts.function(i), ts.systemVariable(i); {
		case function == "get_lock": // its lock belongs to the session, and cannot be kept until the global commit
			a.SessionLock = true
		case function == "last_insert_id" && !ts.at(i+2).is(")"):
			a.GeneratesID = true
		case function == "last_insert_id", variable == "last_insert_id", variable == "identity":
			a.ReadsID = true
		case function == "found_rows", function == "row_count", variable == "warning_count", variable == "error_count",
			verb.is("show") && t.is("warnings", "errors") && before.is("show", ")"):
			readsDiagnostics = true
		case verb.is("set") && ts.assignsLockTimeout(i):
			value := ts.from(i + 1)
			value.cut(":")
			isDefault := value.cut("=", "default") || value.cut("=", "@", "@", "global")
			a.lockTimeout(isDefault && !ts.at(1).is("statement"))
		case t.is(":") && after.is("=") && ts.at(i-2).is("@", "."), t.is("into") && after.is("@"):
			// A user variable is assigned, as in @total := 1 or SELECT 1 INTO @total, and outlives the statement.
			a.Session = true
		case t.is("only") && before.is("read"), strings.HasSuffix(t.name(), "_read_only"):
			a.NamesReadOnly = true
		}
	}

	// Nothing can come between the statements of one string, so only the first is at risk.
	a.ReadsDiagnostics = a.ReadsDiagnostics || readsDiagnostics && a.isFirst
}

// systemVariable returns the name at i if it is that of a session's system variable, as in @@name or @@session.name.
func (ts tokens) systemVariable(i int) string {
	start := i
	if ts.at(i-1).is(".") && ts.at(i-2).is("session", "local") {
		start -= 2
	}
	if !ts.at(start-1).is("@") || !ts.at(start-2).is("@") {
		return ""
	}
	return ts[i].name()
}

// assignsLockTimeout reports whether a SET statement assigns to one of the session's lock timeouts at i.
func (ts tokens) assignsLockTimeout(i int) bool {
	name := ts[i].name()
	return (name == "innodb_lock_wait_timeout" || name == "lock_wait_timeout") && ts.at(i+1).is("=", ":") &&
		(ts.at(i-1).is("set", ",", "session", "local", "statement") || ts.systemVariable(i) != "")
}

func (mysql) savepointName(name string) string { return "`" + strings.ToLower(name) + "`" }
