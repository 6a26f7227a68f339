package wire

import (
	"crypto/rand"
	"encoding/json"
	"strings"
)

// This file validates the identifiers that appear in headers. They arrive over the network and end up in statements
// such as PREPARE TRANSACTION, which accept no parameters, so their character sets are tightly restricted.

// valid reports whether len(s) is in the range [least, most] and s contains only ASCII letters, digits and
// characters from extra. Valid names are safe to embed in SQL literals.
func valid(s string, least, most int, extra string) bool {
	return least <= len(s) && len(s) <= most && !strings.ContainsFunc(s, func(c rune) bool {
		return !('a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || '0' <= c && c <= '9' || strings.ContainsRune(extra, c))
	})
}

// ValidID reports whether id is a well-formed transaction id.
func ValidID(id string) bool { return valid(id, 1, 48, "._-") && strings.Trim(id, ".") != "" }

// ValidParticipant reports whether name is a well-formed participant name.
func ValidParticipant(name string) bool {
	return valid(name, 1, 64, "-") && name == strings.ToLower(name)
}

// Receipt names a prepared branch. Its text form is PARTICIPANT=ID:RUN:QUALIFIER, where ID is the transaction id, RUN
// identifies the run, and the qualifier distinguishes the run's branches.
type Receipt struct {
	Participant string
	Run         string // ID:RUN
	Qualifier   string
}

// ParseReceipt parses a receipt, and reports whether it is valid and belongs to run, given as ID:RUN.
func ParseReceipt(text, run string) (Receipt, bool) {
	participant, branch, _ := strings.Cut(text, "=")
	qualifier, ofThisRun := strings.CutPrefix(branch, run+":")
	if !ofThisRun || !ValidParticipant(participant) || !valid(qualifier, 1, 64, "._:-") {
		return Receipt{}, false
	}
	return Receipt{participant, run, qualifier}, true
}

// Branch returns the name of the branch.
func (r Receipt) Branch() string { return r.Run + ":" + r.Qualifier }

func (r Receipt) String() string { return r.Participant + "=" + r.Branch() }

// Payload is the work of a submitted branch, which its participant executes and prepares.
type Payload struct {
	Participant string          `json:"participant"`
	Payload     json.RawMessage `json:"payload"`
}

// Participants returns the participant of each receipt.
func Participants(receipts []string) (names []string) {
	for _, receipt := range receipts {
		name, _, _ := strings.Cut(receipt, "=")
		names = append(names, name)
	}
	return names
}

// Random returns n cryptographically random characters from [a-z2-7].
func Random(n int) string {
	const alphabet = "abcdefghijklmnopqrstuvwxyz234567"

	text := make([]byte, n)
	rand.Read(text) // never fails
	for i := range text {
		text[i] = alphabet[text[i]%32]
	}
	return string(text)
}
