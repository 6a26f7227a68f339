package wire

import (
	"slices"
	"strconv"
	"strings"
)

// A service uses the Concordat-Receipts header to tell its caller what became of a request's work. The header consists
// of a value followed by optional parameters, as in "1 RECEIPT;service=stock". The value lists the receipts of the
// prepared branches, or reports a failure. Branches that are held open for later calls have no receipts yet, and are
// identified by tickets in the hold parameter instead (see ticket.go).

// Response is a parsed Concordat-Receipts header.
type Response struct {
	Value string // such as "none", "1 RECEIPT" or "failed conflict"; empty without a valid header

	// Reads lists the participants that the run must no longer write to. A branch read each of them at an isolation
	// level that prevents lost updates, but that protection ended with the branch.
	Reads []string

	Participant string // the participant in which a failure occurred
	Reason      string // a human-readable explanation of a failure or refusal
	ErrorName   string // the name of the error that Reason describes; may be empty
	Tickets     Tickets
	ReadOnly    bool // the call added no writes to the holds in Tickets
	Unavailable bool // a database or service could not take part in the request or its calls

	// Discarded means that the request failed, and that its rollback undid a write that its handler had committed.
	Discarded bool
	// Omitted describes a downstream call that was declined with a 4xx status, and whose response was marked Discarded.
	Omitted string

	Serializable bool // all of the request's reads will be checked for serializability

	// Service is the name of the responding service, and may be empty. Together with Leaf, it helps the caller explain
	// why a run used one database twice; see CallLog.
	Service string
	Leaf    bool // that service made no calls and used at most one pool

	Malformed bool // Reads or Tickets could not be parsed
}

// Union appends the items that are not already in list.
func Union(list, items []string) []string {
	for _, item := range items {
		if !slices.Contains(list, item) {
			list = append(list, item)
		}
	}
	return list
}

// ReceiptList returns the Value that lists these receipts.
func ReceiptList(receipts []string) string {
	if len(receipts) == 0 {
		return "none"
	}
	return strconv.Itoa(len(receipts)) + " " + strings.Join(receipts, " ")
}

// Receipts is the inverse of ReceiptList. It fails unless every receipt belongs to run, given as ID:RUN.
func (r Response) Receipts(run string) (receipts []string, ok bool) {
	receipts = strings.Split(r.Value, " ")[1:]
	for _, receipt := range receipts {
		if _, ok := ParseReceipt(receipt, run); !ok {
			return nil, false
		}
	}
	return receipts, len(receipts) <= maxItems && r.Value == ReceiptList(receipts)
}

// String returns the text to sign.
func (r Response) String() string {
	text := r.Value
	if len(r.Reads) > 0 {
		text += ";read=" + strings.Join(r.Reads, "+")
	}
	if r.Participant != "" {
		text += ";participant=" + r.Participant
	}
	if r.Unavailable {
		text += ";unavailable"
	}
	if r.Serializable {
		text += ";serializable"
	}
	if r.Discarded {
		text += ";discarded"
	}
	if call := Printable(r.Omitted); call != "" {
		text += ";omitted=" + reasonEncoder.Replace(call)
	}
	if len(r.Tickets) > 0 {
		text += ";hold=" + r.Tickets.String()
		if r.ReadOnly {
			text += ";read-only"
		}
	}
	if r.Service != "" {
		text += ";service=" + r.Service
		if r.Leaf {
			text += ";leaf"
		}
	}
	if r.ErrorName != "" {
		text += ";error=" + r.ErrorName
	}
	if reason := Printable(r.Reason); reason != "" {
		text += ";reason=" + reasonEncoder.Replace(reason)
	}
	return text
}

// ParseResponse is the inverse of String.
func ParseResponse(text string) Response {
	value, parameters := split(text)
	r := Response{Value: value, ReadOnly: parameters["read-only"] != nil, Unavailable: parameters["unavailable"] != nil}
	r.Serializable = parameters["serializable"] != nil
	if name := strings.Join(parameters["participant"], ","); ValidParticipant(name) {
		r.Participant = name
	}
	if name := strings.Join(parameters["service"], ","); ValidServiceName(name) {
		r.Service = name
		r.Leaf = parameters["leaf"] != nil
	}
	if name := strings.Join(parameters["error"], ","); validErrorName.MatchString(name) {
		r.ErrorName = name
	}
	r.Reason = Printable(reasonDecoder.Replace(strings.Join(parameters["reason"], " ")))
	r.Discarded = parameters["discarded"] != nil
	r.Omitted = Printable(reasonDecoder.Replace(strings.Join(parameters["omitted"], " ")))

	tickets, ticketsOK := parameters.tickets()
	reads, readsOK := parameters.list("read")
	r.Malformed = !ticketsOK || !readsOK || slices.ContainsFunc(reads, func(name string) bool { return !ValidParticipant(name) })
	if !r.Malformed {
		r.Tickets = tickets
		r.Reads = reads
	}
	return r
}
