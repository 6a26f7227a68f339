package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"
)

func TestSnapshotList(t *testing.T) {
	f := newFixture(t)
	for i := range 5 {
		f.begin(fmt.Sprintf("t-%d", i), "a")
	}
	s := f.m.Snapshot()
	all := func(*Txn) bool { return true }
	odd := func(x *Txn) bool { return (x.ID[2]-'0')%2 == 1 }
	tests := map[string]struct {
		after string
		limit int
		match func(*Txn) bool
		want  []string
		more  bool
	}{
		"everything":     {"", 10, all, []string{"t-0", "t-1", "t-2", "t-3", "t-4"}, false},
		"exactly":        {"", 5, all, []string{"t-0", "t-1", "t-2", "t-3", "t-4"}, false},
		"a first page":   {"", 2, all, []string{"t-0", "t-1"}, true},
		"the next":       {"t-1", 2, all, []string{"t-2", "t-3"}, true},
		"the last":       {"t-3", 2, all, []string{"t-4"}, false},
		"filtered":       {"", 1, odd, []string{"t-1"}, true},
		"after the last": {"u", 2, all, nil, false},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			list, more, err := s.List(ListQuery{After: test.after, Limit: test.limit, Match: test.match})
			if err != nil {
				t.Fatal(err)
			}
			got := idsOf(list)
			if fmt.Sprint(got) != fmt.Sprint(test.want) || more != test.more {
				t.Errorf("%v, more %v; want %v, %v", got, more, test.want, test.more)
			}
		})
	}
}

func idsOf(list []*Txn) (ids []string) {
	for _, x := range list {
		ids = append(ids, x.ID)
	}
	return ids
}

// Consecutive pages of any size contain every match once and in order.
func TestSnapshotListPages(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s := &Snapshot{state{txns: map[string]*Txn{}}}
		var want []*Txn
		onlyLive := rapid.Bool().Draw(t, "only live")
		for _, id := range rapid.SliceOfDistinct(rapid.StringMatching(`[a-c.]{0,3}[a-c]`), rapid.ID[string]).Draw(t, "ids") {
			s.txns[id] = &Txn{ID: id, Refused: rapid.Bool().Draw(t, "refused"), BeginIndex: rapid.Uint64Range(1, 9).Draw(t, "index")}
			txn, live := s.txns[id], rapid.Bool().Draw(t, "live")
			if !live {
				delete(s.txns, id)
				finish := txn.BeginIndex + rapid.Uint64Range(0, 2).Draw(t, "duration")
				s.finished.records.add(record{max(finish, s.finished.lastPosition()), encodeTxn(txn)})
			}
			if txn.Refused && (live || !onlyLive) {
				want = append(want, txn)
			}
		}
		order := rapid.SampledFrom([]Order{ByID, OldestFirst, NewestFirst}).Draw(t, "order")
		slices.SortFunc(want, func(a, b *Txn) int {
			byIndex := cmp.Compare(a.BeginIndex, b.BeginIndex)
			switch order {
			case OldestFirst:
				return cmp.Or(byIndex, cmp.Compare(a.ID, b.ID))
			case NewestFirst:
				return cmp.Or(-byIndex, -cmp.Compare(a.ID, b.ID))
			}
			return cmp.Compare(a.ID, b.ID)
		})
		limit := rapid.IntRange(1, 7).Draw(t, "limit")
		var got []*Txn
		for after, more := "", true; more; {
			list, others, err := s.List(ListQuery{Order: order, After: after, Limit: limit, OnlyLive: onlyLive, Match: func(x *Txn) bool { return x.Refused }})
			if more = others; err != nil || len(list) > limit || more && len(list) < limit {
				t.Fatalf("a page of %d, more %v, %v", len(list), more, err)
			}
			got = append(got, list...)
			if len(list) > 0 {
				after = order.Cursor(list[len(list)-1])
			}
		}
		if !slices.Equal(idsOf(got), idsOf(want)) {
			t.Fatalf("%q, want %q", idsOf(got), idsOf(want))
		}
	})
}

// The console lists the newest transactions every second, so that must not read the older records.
func TestSnapshotListStopsEarly(t *testing.T) {
	s := &Snapshot{}
	for i := range uint64(10_000) {
		s.finished.records.add(record{i + 1, encodeTxn(&Txn{ID: fmt.Sprint("t-", i), BeginIndex: i})})
	}
	query := ListQuery{Order: NewestFirst, Limit: 5, Match: func(*Txn) bool { return true }}
	if n := testing.AllocsPerRun(1, func() { _, _, _ = s.List(query) }); n > 1000 {
		t.Errorf("%v allocations for a page of 5", n)
	}
}

func TestSnapshotListRejectsInvalidCursors(t *testing.T) {
	s := &Snapshot{state{txns: map[string]*Txn{}}}
	for _, after := range []string{"x", "-x", "7", "7-", "7-a b", "-1-a", "99999999999999999999-a"} {
		_, _, err := s.List(ListQuery{Order: OldestFirst, After: after, Limit: 1})
		var field *FieldError
		if !errors.As(err, &field) || field.Field != "after" {
			t.Errorf("%q: %v", after, err)
		}
	}
}
