package load

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/test/support/history"
)

// Txn is a call and all responses to it.
type Txn struct {
	Call
	Responses []Response
}

// Definite returns the earliest response with a known outcome. If there is none, the outcome is Unknown.
func (t *Txn) Definite() Response {
	first := Response{Outcome: Unknown, At: math.MaxInt64}
	for _, a := range t.Responses {
		if a.Outcome != Unknown && a.At < first.At {
			first = a
		}
	}
	return first
}

// Open reports whether t was in flight at the given time.
func (t *Txn) Open(at int64) bool { return t.At <= at && at <= t.Definite().At }

// Record is the merged content of all journals.
type Record struct {
	// Txns holds transactions and plain reads by id.
	Txns   map[string]*Txn
	States []State
}

// Replay reads journals. It ignores a truncated last line, which a killed client may leave.
func Replay(paths ...string) (*Record, error) {
	r := &Record{Txns: map[string]*Txn{}}
	var responses []Response
	for _, path := range paths {
		text, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		for entry := range bytes.Lines(text[:bytes.LastIndexByte(text, '\n')+1]) {
			var l line
			if err := json.Unmarshal(entry, &l); err != nil {
				return nil, fmt.Errorf("%s: %w: %s", path, err, entry)
			}
			switch {
			case l.Call != nil:
				if r.Txns[l.Call.ID] != nil {
					return nil, fmt.Errorf("%s: id %s was used before", path, l.Call.ID)
				}
				r.Txns[l.Call.ID] = &Txn{Call: *l.Call}
			case l.Response != nil:
				responses = append(responses, *l.Response)
			case l.State != nil:
				r.States = append(r.States, *l.State)
			}
		}
	}
	for _, a := range responses {
		t := r.Txns[a.ID]
		if t == nil {
			return nil, fmt.Errorf("response to unknown call %s", a.ID)
		}
		t.Responses = append(t.Responses, a)
	}
	return r, nil
}

// Unknown returns the transactions with an unknown outcome, sorted by id.
func (r *Record) Unknown() []*Txn {
	var list []*Txn
	for _, t := range r.Txns {
		if !t.Kind.Plain() && t.Definite().Outcome == Unknown {
			list = append(list, t)
		}
	}
	slices.SortFunc(list, func(a, b *Txn) int { return strings.Compare(a.ID, b.ID) })
	return list
}

// Unanswered returns the number of calls that have no response.
func (r *Record) Unanswered() (n int) {
	for _, t := range r.Txns {
		if len(t.Responses) == 0 {
			n++
		}
	}
	return n
}

// AnyOpen reports whether a transaction was in flight at the given time.
func (r *Record) AnyOpen(at int64) bool {
	for _, t := range r.Txns {
		if !t.Kind.Plain() && t.Open(at) {
			return true
		}
	}
	return false
}

// Contradictions describes the responses that are malformed or contradict another response to the same call.
func (r *Record) Contradictions() []string {
	var list []string
	for _, t := range r.Txns {
		var first, reads *Response
		for i := range t.Responses {
			a := &t.Responses[i]
			switch {
			case a.Outcome == Unknown:
				continue
			case first == nil:
				first = a
			case first.Outcome != a.Outcome:
				list = append(list, fmt.Sprintf("%s has outcomes %s and %s", t.ID, first.Outcome, a.Outcome))
			}
			if a.Outcome == Commit && a.Reason != "" {
				list = append(list, fmt.Sprintf("the commit of %s has malformed results: %s", t.ID, a.Reason))
			}
			if a.Reads == nil {
				continue
			}
			if reads != nil && !slices.EqualFunc(reads.Reads, a.Reads, slices.Equal) {
				list = append(list, fmt.Sprintf("%s read %v and %v", t.ID, reads.Reads, a.Reads))
			}
			reads = a
		}
	}
	slices.Sort(list)
	return list
}

// Lists returns the history of list transactions and plain reads of lists.
func (r *Record) Lists() []*history.Txn {
	var txns []*history.Txn
	for _, t := range r.Txns {
		if t.Kind != Lists && t.Kind != ReadLists {
			continue
		}
		a := t.Definite()
		h := &history.Txn{ID: t.ID, Call: t.At, Return: a.At, Outcome: outcomes[a.Outcome]}
		if t.Kind == ReadLists && h.Outcome != history.Committed {
			continue // a failed read has no effect
		}
		reads := t.reads()
		for _, op := range t.Ops {
			o := history.Op{Key: op.Participant + "/" + op.Key, Append: op.Do == "append", Value: op.Value}
			if !o.Append {
				if reads == nil {
					continue
				}
				o.List = reads[0]
				reads = reads[1:]
			}
			h.Ops = append(h.Ops, o)
		}
		txns = append(txns, h)
	}
	return txns
}

var outcomes = map[Outcome]history.Outcome{Commit: history.Committed, Abort: history.Aborted, Rejected: history.Aborted, Unknown: history.Unknown}

// reads returns the values that t read, or nil if no response has them.
func (t *Txn) reads() [][]int64 {
	for _, a := range t.Responses {
		if a.Outcome == Commit && a.Reads != nil {
			return a.Reads
		}
	}
	return nil
}

// Registers returns the successful writes and reads of single keys.
func (r *Record) Registers() []history.RegisterOp {
	var ops []history.RegisterOp
	for _, t := range r.Txns {
		a := t.Definite()
		if t.Kind != Set && t.Kind != ReadRegister || a.Outcome != Commit {
			continue
		}
		op := history.RegisterOp{Key: t.Ops[0].Participant + "/" + t.Ops[0].Key, Set: t.Kind == Set, Call: t.At, Return: a.At}
		if op.Set {
			op.Value = fmt.Sprint(t.Ops[0].Value)
		} else if len(a.Reads[0]) > 0 {
			op.Value = fmt.Sprint(a.Reads[0][0])
		}
		ops = append(ops, op)
	}
	return ops
}

// StateOps returns the observed states of the watched transactions and the outcomes that their clients received.
func (r *Record) StateOps() []history.StateOp {
	var ops []history.StateOp
	polled := map[string]bool{}
	for _, s := range r.States {
		polled[s.ID] = true
		ops = append(ops, history.StateOp{ID: s.ID, State: history.State(strings.TrimPrefix(s.State, "STATE_")), Call: s.Call, Return: s.Return})
	}
	for id := range polled {
		t := r.Txns[id]
		if t == nil {
			continue
		}
		for _, a := range t.Responses {
			switch a.Outcome {
			case Commit:
				ops = append(ops, history.StateOp{ID: id, State: history.StateCommitting, AtLeast: true, Call: t.At, Return: a.At})
			case Abort:
				ops = append(ops, history.StateOp{ID: id, State: history.StateAborting, AtLeast: true, Call: t.At, Return: a.At})
			}
		}
	}
	return ops
}

// WrongSums returns the number of committed audits and describes each one whose sum is not total.
func (r *Record) WrongSums(total int64) (audits int, wrong []string) {
	for _, t := range r.Txns {
		reads := t.reads()
		if t.Kind != Audit || t.Definite().Outcome != Commit || reads == nil {
			continue
		}
		audits++
		if sum := Sum(reads); sum != total {
			wrong = append(wrong, fmt.Sprintf("%s read a total of %d, want %d", t.ID, sum, total))
		}
	}
	slices.Sort(wrong)
	return audits, wrong
}

// Sum returns the sum of all numbers in the results of a call.
func Sum(reads [][]int64) (sum int64) {
	for _, n := range slices.Concat(reads...) {
		sum += n
	}
	return sum
}
