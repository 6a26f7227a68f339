package sqltext

import "strings"

// repeatsPreviousRow reports whether ts ends with a row and a comma, which differ from those before them only in
// constants.
func (ts tokens) repeatsPreviousRow(start int) bool {
	length := len(ts) - start
	if start < length || !ts.at(len(ts)-2).is(")") {
		return false
	}

	// From the end, the comparison stops within the shorter row, however deeply the other is nested.
	for i := len(ts) - 1; i >= start; i-- {
		if !areAlike(ts[i-length], ts[i]) {
			return false
		}
	}
	return true
}

func areAlike(a, b token) bool {
	if a == b {
		return !a.is(";")
	}
	return a.kind == b.kind && (a.kind == literal || a.kind == parameter || a.isNumber() && b.isNumber())
}

func (t token) isNumber() bool {
	s := scanner{rest: t.text}
	return t.kind == word && s.skipDigits() && s.rest == ""
}

// skipValues follows a comma. It skips two or more values or rows in the middle of a list, which say nothing about a
// statement. A single one could be the second argument of set_config.
func (s *scanner) skipValues() {
	ahead := scanner{rest: s.rest}
	for n := 1; ahead.skipItem() && ahead.skipSymbol(","); n++ {
		if n >= 2 {
			s.rest = ahead.rest
		}
	}
}

// skipItem skips a value, or a row of values.
func (s *scanner) skipItem() bool {
	if !s.skipSymbol("(") {
		return s.skipValue()
	}
	for s.skipValue() {
		if !s.skipSymbol(",") {
			return s.skipSymbol(")")
		}
	}
	return false
}

// skipValue skips a placeholder, a number, a constant, or a string that reads the same in every mode.
func (s *scanner) skipValue() bool {
	switch {
	case s.skipSymbol("?"):
		return true
	case s.skip("'"):
		s.takeWhile(func(c byte) bool { return c != '\'' && c != '\\' })
		return s.skip("'")
	case s.skip("$"):
		return s.skipDigits()
	case s.skip("-"), s.rest != "" && isDigit(s.rest[0]):
		return s.skipDigits() && (!s.skip(".") || s.skipDigits())
	}

	name := s.takeWhile(inWord)
	for _, constant := range []string{"null", "true", "false", "default"} {
		if len(name) == len(constant) && strings.EqualFold(name, constant) {
			return true
		}
	}
	return false
}

func (s *scanner) skipDigits() bool { return s.takeWhile(isDigit) != "" }

// skipSymbol skips any white space, and then the symbol if it follows.
func (s *scanner) skipSymbol(symbol string) bool {
	s.takeWhile(func(c byte) bool { return c == ' ' || c == '\t' || c == '\n' || c == '\r' })
	return s.skip(symbol)
}
