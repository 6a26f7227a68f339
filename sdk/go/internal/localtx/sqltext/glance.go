package sqltext

// The functions in this file are cheap enough for statements outside a run, which are not scanned.

import "strings"

// MayNameSessionLock reports whether text contains advisory_lock or GET_LOCK, in any case.
func MayNameSessionLock(text string) bool {
	for i := 0; ; i++ {
		next := strings.IndexByte(text[i:], '_')
		if next < 0 {
			return false
		}
		i += next
		if hasAt(text, i, "_lock") && (hasAt(text, i-len("advisory"), "advisory") || hasAt(text, i-len("get"), "get")) {
			return true
		}
	}
}

func hasAt(text string, i int, word string) bool {
	return i >= 0 && i+len(word) <= len(text) && strings.EqualFold(text[i:i+len(word)], word)
}

// MayAffectTransaction reports whether text starts like a statement that begins a transaction, or sets the next one's
// options.
func MayAffectTransaction(text string) bool {
	if hasAt(text, 0, "select") || hasAt(text, 0, "insert") || hasAt(text, 0, "update") {
		return false
	}

	s := scanner{rest: text}
	next := func() (t token) {
		for t.kind == none && s.rest != "" {
			t = mysql{}.next(&s)
		}
		return t
	}
	verb := next()
	return verb.is("begin", "start", "xa") || verb.is("set") && next().is("transaction")
}
