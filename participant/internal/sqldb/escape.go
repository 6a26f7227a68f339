package sqldb

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"
)

// EscapeName returns a name that another account has chosen as printable UTF-8, which a response can carry and a
// terminal can show. Other bytes become \xNN, and a backslash is doubled, as in PostgreSQL's E'…' strings.
func EscapeName(name []byte) string {
	return EscapeUnprintable(strings.ReplaceAll(string(name), `\`, `\\`))
}

// EscapeUnprintable is like EscapeName for a message that contains such names. It keeps backslashes.
func EscapeUnprintable(text string) string {
	var escaped strings.Builder
	for len(text) > 0 {
		r, size := utf8.DecodeRuneInString(text)
		if isInvalid := r == utf8.RuneError && size == 1; isInvalid || !unicode.IsGraphic(r) {
			for _, b := range []byte(text[:size]) {
				fmt.Fprintf(&escaped, `\x%02x`, b)
			}
		} else {
			escaped.WriteString(text[:size])
		}
		text = text[size:]
	}
	return escaped.String()
}
