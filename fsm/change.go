package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// Change is one state change of a transaction. Changes are ordered by position, identically on all replicas, so
// a reader can resume on any replica without gaps or duplicates.
//
// Changes are not stored. They are derived from the Begin, Decide and Finish indexes of the retained records.
type Change struct {
	Position Position
	// Txn is the current record, which may be in a later state.
	Txn *Txn
}

// Position orders changes by log index, id and new state; one entry can contain many changes. The zero Position
// precedes all changes. A Position with only an Index follows all changes of that entry.
type Position struct {
	Index uint64
	ID    string
	State State
}

func (p Position) compare(o Position) int {
	if c := cmp.Compare(p.Index, o.Index); c != 0 {
		return c
	}
	if (p.ID == "") != (o.ID == "") { // the position without an id sorts last
		return cmp.Compare(len(o.ID), len(p.ID))
	}
	return cmp.Or(cmp.Compare(p.ID, o.ID), cmp.Compare(p.State, o.State))
}

// String returns p as a resume token.
func (p Position) String() string {
	if p.ID == "" {
		return strconv.FormatUint(p.Index, 10)
	}
	return fmt.Sprintf("%d-%d-%s", p.Index, p.State, p.ID)
}

// ParsePosition parses a token returned by Position.String. Its error is a *FieldError.
func ParsePosition(token string) (Position, error) {
	bad := &FieldError{"resume", "the token of an event", fmt.Sprintf("%q", token)}
	number, rest, hasID := strings.Cut(token, "-")
	index, err := strconv.ParseUint(number, 10, 64)
	if err != nil {
		return Position{}, bad
	}
	if !hasID {
		return Position{Index: index}, nil
	}
	number, id, found := strings.Cut(rest, "-")
	state, err := strconv.ParseUint(number, 10, 8)
	if !found || err != nil || state < uint64(Preparing) || state > uint64(Aborted) || CheckID("id", id) != nil {
		return Position{}, bad
	}
	return Position{Index: index, ID: id, State: State(state)}, nil
}

// ErrChangesForgotten means that changes after the position may have been dropped. The reader must list all
// transactions to catch up.
var ErrChangesForgotten = errors.New("changes after this position have been forgotten")

// Changes returns up to limit changes after a position, in order, and reports whether more follow. The position
// must not be ahead of this replica. Changes skips transactions that finished before the position, so it is fast
// for a reader that keeps up.
func (m *Machine) Changes(after Position, limit int) (list []Change, more bool, err error) {
	// A forgotten transaction's changes are at or before its Finish. A reader that stopped within that entry may
	// have missed one.
	f := &m.finished
	if forgotten := max(f.forgottenRecord, m.forgottenFinish); after.Index < forgotten || after.Index == forgotten && after.ID != "" {
		return nil, false, ErrChangesForgotten
	}
	p := page[Change]{limit: limit, compare: func(a, b Change) int { return a.Position.compare(b.Position) }}
	for _, t := range m.txns {
		addChanges(&p, t, after)
	}
	for n := f.records.end; n > f.records.first && f.records.at(n-1).position >= after.Index; n-- {
		encoded := f.records.at(n - 1).encoded
		if _, begun, _ := decodeHead(encoded); !p.full || begun <= p.items[limit].Position.Index {
			addChanges(&p, decodeTxn(encoded), after)
		}
	}
	list, more = p.sorted()
	return list, more, nil
}

// addChanges adds the changes of t that follow the given position.
func addChanges(p *page[Change], t *Txn, after Position) {
	add := func(index uint64, state State) {
		if position := (Position{Index: index, ID: t.ID, State: state}); position.compare(after) > 0 {
			p.add(Change{position, t})
		}
	}
	if !t.Refused {
		add(t.BeginIndex, Preparing)
	}
	if t.State.Decided() && !t.allReadOnly() {
		decided := Aborting
		if t.State.Commit() {
			decided = Committing
		}
		add(t.DecideIndex, decided)
	}
	if t.State.Finished() {
		add(t.FinishIndex, t.State)
	}
}

// allReadOnly reports whether all branches, if any, voted READ_ONLY. The decision then also finishes t.
func (t *Txn) allReadOnly() bool {
	return !slices.ContainsFunc(t.Branches, func(b Branch) bool { return b.Vote != VoteReadOnly })
}

// page collects the smallest limit items of a sequence. It holds at most about 2*limit items at a time.
type page[T any] struct {
	limit   int
	compare func(a, b T) int
	items   []T
	full    bool // items[limit] is an upper bound for the page
}

// accepts reports whether item can still belong to the page.
func (p *page[T]) accepts(item T) bool { return !p.full || p.compare(item, p.items[p.limit]) <= 0 }

func (p *page[T]) add(item T) {
	if !p.accepts(item) {
		return
	}
	if p.items = append(p.items, item); len(p.items) > 2*p.limit+1 {
		slices.SortFunc(p.items, p.compare)
		p.items = p.items[:p.limit+1]
		p.full = true
	}
}

// sorted returns the page and reports whether more items follow.
func (p *page[T]) sorted() (items []T, more bool) {
	slices.SortFunc(p.items, p.compare)
	return p.items[:min(len(p.items), p.limit)], len(p.items) > p.limit
}
