package load

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/test/history"
)

// Txn is a call and all responses to it.
type Txn struct {
	Call
	Responses []Response
}

// definite returns the earliest response with a known outcome, or nil.
func (t *Txn) definite() *Response {
	var first *Response
	for i := range t.Responses {
		if a := &t.Responses[i]; a.Outcome != Unknown && (first == nil || a.At < first.At) {
			first = a
		}
	}
	return first
}

// Outcome returns the outcome as known to the clients.
func (t *Txn) Outcome() Outcome {
	if a := t.definite(); a != nil {
		return a.Outcome
	}
	return Unknown
}

// Open reports whether t was in flight at the given time.
func (t *Txn) Open(at int64) bool {
	a := t.definite()
	return t.Call.At <= at && (a == nil || a.At >= at)
}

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
		f, err := os.Open(path)
		if err != nil {
			return nil, err
		}
		defer f.Close()
		in := bufio.NewReaderSize(f, 1<<20)
		for n := 1; ; n++ {
			text, err := in.ReadBytes('\n')
			if errors.Is(err, io.EOF) {
				break
			}
			var l line
			if err == nil {
				err = json.Unmarshal(text, &l)
			}
			if err != nil {
				return nil, fmt.Errorf("%s:%d: %w", path, n, err)
			}
			switch {
			case l.Call != nil:
				if r.Txns[l.Call.ID] != nil {
					return nil, fmt.Errorf("%s:%d: id %s was used before", path, n, l.Call.ID)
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
		if !t.Kind.Plain() && t.Outcome() == Unknown {
			list = append(list, t)
		}
	}
	slices.SortFunc(list, func(a, b *Txn) int { return strings.Compare(a.ID, b.ID) })
	return list
}

// Unanswered returns the calls that have no response.
func (r *Record) Unanswered() (list []*Txn) {
	for _, t := range r.Txns {
		if len(t.Responses) == 0 {
			list = append(list, t)
		}
	}
	return list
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
		h := &history.Txn{ID: t.ID, Call: t.At, Outcome: outcomes[t.Outcome()]}
		if t.Kind == ReadLists && h.Outcome != history.Committed {
			continue // a failed read has no effect
		}
		if a := t.definite(); a != nil {
			h.Return = a.At
		}
		reads := t.reads()
		for _, op := range t.Ops {
			o := history.Op{Key: op.Participant + "/" + op.Key, Append: op.Do == "append", Value: op.Value}
			if !o.Append {
				if reads == nil {
					continue
				}
				o.List, reads = reads[0], reads[1:]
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
		a := t.definite()
		if t.Kind != Set && t.Kind != ReadRegister || a == nil || a.Outcome != Commit {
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
			case Rejected, Unknown:
			}
		}
	}
	return ops
}

// WrongSums returns the number of committed audits and describes each one whose sum is not total.
func (r *Record) WrongSums(total int64) (audits int, wrong []string) {
	for _, t := range r.Txns {
		reads := t.reads()
		if t.Kind != Audit || t.Outcome() != Commit || reads == nil {
			continue
		}
		audits++
		sum := int64(0)
		for _, balance := range reads {
			for _, n := range balance {
				sum += n
			}
		}
		if sum != total {
			wrong = append(wrong, fmt.Sprintf("%s read a total of %d, want %d", t.ID, sum, total))
		}
	}
	slices.Sort(wrong)
	return audits, wrong
}

// Reason returns the reason in the first definite response.
func (t *Txn) Reason() string {
	if a := t.definite(); a != nil {
		return a.Reason
	}
	return ""
}
