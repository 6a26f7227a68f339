// Package history checks client histories for strict serializability: there must be a serial order of the committed
// transactions that respects real time and is consistent with every read. It is not public: its API may change in any
// release.
//
// CheckLists checks transactions over append-only lists. A read of such a list reveals the order of its writers,
// so the dependency graph can be built directly, and a cycle in it proves a violation. It reports no false
// positives and checks a million transactions in seconds.
//
// CheckRegisters and CheckStates search for a linearization with porcupine and suit only short histories.
//
// Unknown outcomes weaken every check, so resolve them first.
package history

import (
	"fmt"
	"strings"
)

// Outcome is a transaction's outcome as known to its client.
type Outcome uint8

// The outcomes.
const (
	// Unknown: the transaction may have committed or may still commit.
	Unknown Outcome = iota
	Committed
	Aborted
)

// Op is one operation on a list: an append of one value, which no other
// transaction appends to that list, or a read of the whole list.
type Op struct {
	Key    string
	Append bool
	// Value is the appended value.
	Value int64
	// List is the result of a read.
	List []int64
}

func (o Op) String() string {
	if o.Append {
		return fmt.Sprintf("append(%s, %d)", o.Key, o.Value)
	}
	if n := len(o.List); n > 6 {
		return fmt.Sprintf("read(%s) = [%d values, … %d %d %d]", o.Key, n, o.List[n-3], o.List[n-2], o.List[n-1])
	}
	return fmt.Sprintf("read(%s) = %v", o.Key, o.List)
}

// Txn is one transaction as its client saw it.
type Txn struct {
	ID      string
	Outcome Outcome
	// Call and Return are the times of request and response, in nanoseconds on a clock that all clients share.
	// Return is ignored if the outcome is unknown.
	Call, Return int64
	// Ops are in execution order. Reads are omitted if the response was lost.
	Ops []Op
}

func (t *Txn) String() string {
	end := "unknown"
	if t.Outcome != Unknown {
		end = [...]string{Committed: "committed", Aborted: "aborted"}[t.Outcome] + " at " + seconds(t.Return)
	}
	return fmt.Sprintf("%s, called at %s, %s: %v", t.ID, seconds(t.Call), end, t.Ops)
}

func seconds(nanos int64) string { return fmt.Sprintf("%.6fs", float64(nanos)/1e9) }

// Kind classifies an anomaly. G0 to G2 are Adya's names, as used by Jepsen.
type Kind string

// The kinds of anomaly.
const (
	// Malformed: the history violates the checker's preconditions.
	Malformed Kind = "malformed history"
	// Garbage: a read saw a value that was never appended.
	Garbage Kind = "garbage read"
	// Duplicate: a list holds a value twice, so an append ran twice.
	Duplicate Kind = "append ran twice"
	// Internal: a transaction missed its own append, or a read was not repeatable.
	Internal Kind = "internal inconsistency"
	// AbortedRead is G1a: a read saw the append of an aborted transaction.
	AbortedRead Kind = "G1a (aborted read)"
	// IntermediateRead is G1b: a read saw some of a transaction's appends to a list and not the rest.
	IntermediateRead Kind = "G1b (intermediate read)"
	// IncompatibleOrder: neither of two reads of a list is a prefix of the other.
	IncompatibleOrder Kind = "incompatible orders"
	// LostAppend: an append was acknowledged, and no read that began later ever saw it.
	LostAppend Kind = "lost append"
	// Cycle: the data dependencies form a cycle (G0, G1c, G-single or G2).
	Cycle Kind = "dependency cycle"
	// RealTime: serial orders exist, but none respects real time.
	RealTime Kind = "real-time violation"
)

// Anomaly is one violation with its evidence.
type Anomaly struct {
	Kind        Kind
	Description string
	// Txns are the transactions involved, in cycle order if there is a cycle.
	Txns []*Txn
	// Steps[i] explains why Txns[i] precedes its successor in the cycle. It is empty if there is no cycle.
	Steps []string
}

// String shows the anomaly with its transactions.
func (a *Anomaly) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "%s: %s", a.Kind, a.Description)
	for i, t := range a.Txns {
		fmt.Fprintf(&b, "\n  T%d = %s", i+1, t)
	}
	for i, step := range a.Steps {
		fmt.Fprintf(&b, "\n  T%d before T%d: %s", i+1, (i+1)%len(a.Txns)+1, step)
	}
	return b.String()
}

// Report is the result of CheckLists.
type Report struct {
	// Anomalies holds the first maxAnomalies of each kind.
	Anomalies []*Anomaly
	// Found counts all of them.
	Found map[Kind]int
}

const maxAnomalies = 5
