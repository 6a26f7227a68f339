// Package shell quotes the words of commands that are printed for a user to paste.
package shell

import (
	"regexp"
	"slices"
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

// Command returns the command name with one argument, which it quotes, and with flags, which must be quoted already.
// An argument that starts with a dash goes last, after --, because the program would take it for a flag.
func Command(name, argument string, flags ...string) string {
	if strings.HasPrefix(argument, "-") {
		return strings.Join(slices.Concat([]string{name}, flags, []string{"--", Quote(argument)}), " ")
	}
	return strings.Join(slices.Concat([]string{name, Quote(argument)}, flags), " ")
}
