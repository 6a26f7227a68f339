// Package shell quotes the words of commands that are printed for a user to paste.
package shell

import (
	"regexp"
	"strings"
)

// plain matches a word that needs no quotes. zsh expands a word that starts with an equals sign.
var plain = regexp.MustCompile(`^[\w./:,@-][\w./:,=@-]*$`)

// Quote returns word in a form that a POSIX shell reads as that one word.
func Quote(word string) string {
	if plain.MatchString(word) {
		return word
	}
	return "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
}
