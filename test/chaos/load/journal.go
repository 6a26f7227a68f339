package load

import (
	"encoding/json"

	"golang.org/x/sys/unix"
)

// Kind is the type of a call.
type Kind string

// The kinds.
const (
	Lists        Kind = "lists"    // a transaction over lists
	ReadLists    Kind = "look"     // a plain read of lists at one participant
	Transfer     Kind = "transfer" // a transaction between two accounts
	Audit        Kind = "audit"    // a transaction that reads every account
	Set          Kind = "set"      // a transaction that sets one key
	ReadRegister Kind = "peek"     // a plain read of one key
	Fund         Kind = "stock"    // the transaction that creates the accounts
	Bulk         Kind = "bulk"     // a transaction that consumes disk space
)

// Plain reports whether k is a read outside a transaction.
func (k Kind) Plain() bool { return k == ReadLists || k == ReadRegister }

// Op is one operation at one participant.
type Op struct {
	Participant string `json:"p"`
	// Do is append, get, add or put.
	Do  string `json:"do"`
	Key string `json:"k"`
	// Value is the operand of append, add or put.
	Value int64 `json:"v,omitempty"`
}

// Call is a request, recorded before it is sent.
type Call struct {
	ID   string `json:"id"`
	Kind Kind   `json:"kind"`
	At   int64  `json:"at"`
	Ops  []Op   `json:"ops"`
	// Since is the request's since field, which Resolve must repeat.
	Since uint64 `json:"since,omitempty"`
}

// Outcome of a call as its client saw it.
type Outcome string

// The outcomes. Rejected means that the transaction definitely never began.
const (
	Commit   Outcome = "COMMIT"
	Abort    Outcome = "ABORT"
	Rejected Outcome = "REFUSED"
	Unknown  Outcome = "UNKNOWN"
)

// Response is the result of a call.
type Response struct {
	ID      string  `json:"id"`
	At      int64   `json:"at"`
	Outcome Outcome `json:"outcome"`
	// Reason explains an outcome other than Commit, or why a commit's results are malformed.
	Reason string `json:"why,omitempty"`
	// Reads holds the result of each get, or is nil if the results are unavailable. A number is a list of one
	// element, and a missing value is an empty list.
	Reads [][]int64 `json:"reads"`
}

// State is one observation of a transaction's state.
type State struct {
	ID     string `json:"id"`
	Call   int64  `json:"call"`
	Return int64  `json:"return"`
	State  string `json:"state"`
}

// line is one journal entry. Exactly one field is set.
type line struct {
	Call     *Call     `json:"call,omitempty"`
	Response *Response `json:"answer,omitempty"`
	State    *State    `json:"state,omitempty"`
}

// write appends a line of JSON to the client's journal with one system call, so the line survives a kill. It
// needs no sync, because the file is not on a disk with faults.
func (c *Client) write(l line) {
	if err := json.NewEncoder(c.journal).Encode(l); err != nil {
		panic(err) // the history would be incomplete
	}
}

// Now returns the machine's monotonic clock in nanoseconds.
func Now() int64 {
	var t unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &t); err != nil {
		panic(err) // all supported systems have this clock
	}
	return t.Nano()
}
