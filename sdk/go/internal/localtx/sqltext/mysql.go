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

// clause looks for constructs at token i that can appear in the middle of a statement.
func (mysql) clause(a *analysis, ts tokens, i int) {
	switch before, t, after := ts.at(i-1), ts[i], ts.at(i+1); {
	case t.is("wait") && before.is("update", "mode"): // as in FOR UPDATE WAIT 5
		a.OwnWait = true
	case t.is("innodb_lock_wait_timeout", "lock_wait_timeout") && ts[0].is("set") && after.is("=", ":"):
		value := ts.from(i + 1)
		value.cut(":")
		isDefault := value.cut("=", "default") || value.cut("=", "@", "@", "global")
		a.lockTimeout(isDefault && !ts.at(1).is("statement"))
	case t.is(":") && after.is("="), t.is("into") && after.is("@"):
		// A user variable is assigned, as in @total := 1 or SELECT 1 INTO @total, and outlives the statement.
		a.Session = true
	case t.is("only") && before.is("read"), strings.HasSuffix(t.name(), "_read_only"):
		a.NamesReadOnly = true
	case t.is("found_rows", "row_count") && after.is("("), t.is("warning_count", "error_count") && before.is("@"),
		t.is("warnings", "errors") && ts[0].is("show") && before.is("show", ")"), t.is("diagnostics") && ts[0].is("get"):
		// Nothing can come between the statements of one string, so only the first is at risk.
		a.ReadsDiagnostics = a.ReadsDiagnostics || a.isFirst
	}
}

// call recognizes GET_LOCK, whose lock belongs to the session and cannot be kept until the global commit.
func (mysql) call(a *analysis, function string, _ tokens) {
	a.SessionLock = a.SessionLock || function == "get_lock"
}

// isPlainRead always returns false. The answer only decides whether queries can share a savepoint, and in MariaDB and
// MySQL, a query outside a local transaction needs no savepoint at all.
func (mysql) isPlainRead(tokens) bool { return false }

func (mysql) savepointName(name string) string { return "`" + strings.ToLower(name) + "`" }
