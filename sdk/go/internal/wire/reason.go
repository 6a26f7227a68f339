package wire

import "strings"

// When a service fails a run or refuses to join it, the response header includes a reason: a human-readable explanation
// that the caller adds to its own error. This file makes that text safe to send in a header and to print.

// maxReason is the maximum length of a reason, which limits how much text a service can add to its caller's error.
const maxReason = 1000

var (
	// A semicolon would end the parameter, and a comma would look like a repeated header.
	reasonEncoder = strings.NewReplacer("%", "%25", ",", "%2C", ";", "%3B")
	reasonDecoder = strings.NewReplacer("%25", "%", "%2C", ",", "%3B", ";")
)

// Printable sanitizes text for headers, logs and terminals by reducing it to one bounded line of printable ASCII.
func Printable(text string) string {
	isGap := func(c rune) bool { return c <= ' ' || c > '~' }
	text = strings.Join(strings.FieldsFunc(text, isGap), " ")

	return strings.TrimSpace(text[:min(len(text), maxReason)])
}

// Refusal returns the header with which a service refuses to join. It is unsigned, since the service may lack the key.
func Refusal(why error) string {
	return Response{Value: refused, Reason: Unnamed(why), ErrorName: NameOf(why)}.String()
}

// ParseRefusal is the inverse of Refusal. Anyone can forge a refusal, so only its reason and name are used.
func ParseRefusal(values []string) (why Response, ok bool) {
	if len(values) != 1 {
		return Response{}, false
	}

	response := ParseResponse(values[0])
	return Response{Reason: response.Reason, ErrorName: response.ErrorName}, response.Value == refused
}
