package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"
)

func TestSnapshotListAfterTheLast(t *testing.T) {
	f := newFixture(t)
	f.begin("t", "a")
	if list, more, err := f.m.Snapshot().List(ListQuery{After: "u", Limit: 2}); len(list) > 0 || more || err != nil {
		t.Errorf("%v, more %v, %v", list, more, err)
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
		order := rapid.SampledFrom([]Order{ByID, OldestFirst, NewestFirst}).Draw(t, "order")
		var sorted *SortedRecords
		for _, id := range rapid.SliceOfDistinct(rapid.StringMatching(`[a-c.]{0,3}[a-c]`), rapid.ID[string]).Draw(t, "ids") {
			if rapid.Bool().Draw(t, "sorts") {
				sorted = s.Sort(order)
			}
			s.txns[id] = &Txn{ID: id, Refused: rapid.Bool().Draw(t, "refused"), BeginIndex: rapid.Uint64Range(1, 9).Draw(t, "index")}
			txn := s.txns[id]
			live := rapid.Bool().Draw(t, "live")
			if !live {
				delete(s.txns, id)
				finish := txn.BeginIndex + rapid.Uint64Range(0, 2).Draw(t, "duration")
				s.finished.records.add(record{position: max(finish, s.finished.lastPosition()), encoded: encodeTxn(txn)})
			}
			if txn.Refused && (live || !onlyLive) {
				want = append(want, txn)
			}
		}
		for range rapid.IntRange(0, s.finished.records.len()).Draw(t, "dropped") {
			id, _, _ := decodeHead(s.finished.records.at(s.finished.records.first).encoded)
			want = slices.DeleteFunc(want, func(x *Txn) bool { return x.ID == id })
			s.finished.records.drop()
		}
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
			list, others, err := s.List(ListQuery{Order: order, After: after, Limit: limit, OnlyLive: onlyLive, Sorted: sorted, Match: func(x *Txn) bool { return x.Refused }})
			if more = others; err != nil || len(list) > limit || more && len(list) < limit || more != (len(got)+len(list) < len(want)) {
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
		s.finished.records.add(record{position: i + 1, encoded: encodeTxn(&Txn{ID: fmt.Sprint("t-", i), BeginIndex: i})})
	}
	query := ListQuery{Order: NewestFirst, Limit: 5, Match: func(*Txn) bool { return true }}
	if n := testing.AllocsPerRun(1, func() { _, _, _ = s.List(query) }); n > 1000 {
		t.Errorf("%v allocations for a page of 5", n)
	}
}

func TestSortedRecordsSpareAPageTheScan(t *testing.T) {
	s := &Snapshot{}
	for i := range uint64(10_000) {
		s.finished.records.add(record{position: i + 1, encoded: encodeTxn(&Txn{ID: fmt.Sprint("t-", i), BeginIndex: i})})
	}
	for _, order := range []Order{ByID, OldestFirst, NewestFirst} {
		after := order.Cursor(&Txn{ID: "t-5000", BeginIndex: 5000})
		query := ListQuery{Order: order, After: after, Limit: 5, Sorted: s.Sort(order), Match: func(*Txn) bool { return true }}
		if n := testing.AllocsPerRun(1, func() { _, _, _ = s.List(query) }); n > 1000 {
			t.Errorf("order %d: %v allocations for a page of 5", order, n)
		}
	}
	if !s.Sort(ByID).Suits(s) || new(Snapshot).Sort(ByID).Suits(s) {
		t.Error("only a sort that has nearly all records should suit a snapshot")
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
