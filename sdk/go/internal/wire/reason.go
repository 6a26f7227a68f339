package wire

import "strings"

// maxReason is the most characters that a service can put into its caller's error.
const maxReason = 1000

var (
	// A semicolon would end the parameter, and a comma would look like a repeated header.
	reasonEncoder = strings.NewReplacer("%", "%25", ",", "%2C", ";", "%3B")
	reasonDecoder = strings.NewReplacer("%25", "%", "%2C", ",", "%3B", ";")
)

// Printable makes a text safe for a header, a log and a terminal: one line of printable ASCII, of limited length.
func Printable(text string) string {
	isGap := func(c rune) bool { return c <= ' ' || c > '~' }
	text = strings.Join(strings.FieldsFunc(text, isGap), " ")

	return strings.TrimSpace(text[:min(len(text), maxReason)])
}

// Refusal returns the header of a service that has not joined. It has no signature, because the service may lack the key.
func Refusal(reason string) string {
	return Response{Value: refused, Reason: reason}.String()
}

// ParseRefusal is the inverse of Refusal. Anyone can send one, so nothing but its reason is read.
func ParseRefusal(values []string) (reason string, ok bool) {
	if len(values) != 1 {
		return "", false
	}

	response := ParseResponse(values[0])
	return response.Reason, response.Value == refused
}
