package history

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
)

// generate returns a strictly serializable history. 5 % of the transactions abort. The fraction unknown has an
// unknown outcome, and half of those commit. A list is replaced when it gets long.
func generate(seed uint64, txns int, unknown float64) (history []*Txn) {
	const clients, keys, listLength = 12, 20, 60
	random := rand.New(rand.NewPCG(seed, 1))
	free := make([]int64, clients) // when each client's last transaction returned
	names := make([]string, keys)
	lists := make([][]int64, keys)
	now, value := int64(0), int64(0)
	for i := range txns {
		now += 2 + int64(random.IntN(1000))
		client := slices.Index(free, slices.Min(free))
		t := &Txn{ID: fmt.Sprintf("t%d", i), Outcome: Committed}
		t.Call = max(free[client]+1, now-1-int64(random.IntN(4000)))
		now = max(now, t.Call+1)
		t.Return = now + 1 + int64(random.IntN(4000))
		free[client] = t.Return
		happens := true
		switch p := random.Float64(); {
		case p < 0.05:
			t.Outcome = Aborted
			happens = false
		case p < 0.05+unknown:
			t.Outcome = Unknown
			happens = random.IntN(2) == 0
		}
		before := slices.Clone(lists)
		for range 1 + random.IntN(4) {
			k := random.IntN(keys)
			if len(lists[k]) == 0 {
				names[k] = fmt.Sprintf("k%d-%d", k, i)
			}
			if random.IntN(2) == 0 {
				value++
				t.Ops = append(t.Ops, Op{Key: names[k], Append: true, Value: value})
				lists[k] = append(slices.Clip(lists[k]), value)
			} else if t.Outcome == Committed {
				t.Ops = append(t.Ops, Op{Key: names[k], List: lists[k]})
			}
		}
		if !happens {
			lists = before
		}
		for k := range lists {
			if len(lists[k]) >= listLength {
				lists[k] = nil
			}
		}
		history = append(history, t)
	}
	return history
}

func TestCorrectHistoriesPass(t *testing.T) {
	for seed := range uint64(10) {
		if r := CheckLists(generate(seed, 2000, 0)); len(r.Found) != 0 {
			t.Fatalf("seed %d: %v", seed, r.Anomalies)
		}
		// Unknown outcomes are not anomalies.
		if r := CheckLists(generate(seed, 2000, 0.2)); len(r.Found) != 0 {
			t.Fatalf("seed %d: %v", seed, r.Anomalies)
		}
	}
}

func TestOneStaleReadAmongMany(t *testing.T) {
	h := generate(7, 30_000, 0.02)
	if r := CheckLists(h); len(r.Found) != 0 {
		t.Fatal(r.Anomalies[0])
	}
	if !staleRead(h[len(h)/2:]) {
		t.Fatal("no suitable read to corrupt")
	}
	if r := CheckLists(h); r.Found[RealTime] == 0 {
		t.Fatalf("the stale read was not found: %v", r.Found)
	}
}

func put(key string, value int64) Op      { return Op{Key: key, Append: true, Value: value} }
func seen(key string, values ...int64) Op { return Op{Key: key, List: values} }

// staleRead truncates one read so that it misses an append that returned before the read was called.
func staleRead(h []*Txn) bool {
	writers := map[int64]*Txn{}
	for _, t := range h {
		for _, op := range t.Ops {
			writers[op.Value] = t
		}
	}
	return slices.ContainsFunc(h, func(t *Txn) bool {
		if !onlyRead(t) {
			return false
		}
		list := t.Ops[0].List
		for n := len(list) - 1; n > 0 && n > len(list)-8; n-- {
			if w := writers[list[n]]; w != nil && w.Outcome == Committed && w.Return < t.Call && w != writers[list[n-1]] {
				t.Ops[0].List = list[:n]
				return true
			}
		}
		return false
	})
}

// onlyRead reports whether t is one read of a list that is long enough.
func onlyRead(t *Txn) bool {
	return t.Outcome == Committed && len(t.Ops) == 1 && len(t.Ops[0].List) >= 3
}

// corrupt returns a function that applies f to a single-read transaction and to the single-append transaction
// that wrote the last value read. That function reports whether it found such a pair.
func corrupt(f func(reader, writer *Txn)) func(h []*Txn) bool {
	return func(h []*Txn) bool {
		return slices.ContainsFunc(h[len(h)/3:], func(t *Txn) bool {
			if !onlyRead(t) {
				return false
			}
			last := t.Ops[0].List[len(t.Ops[0].List)-1]
			i := slices.IndexFunc(h, func(w *Txn) bool {
				return w.Outcome == Committed && len(w.Ops) == 1 && w.Ops[0].Append && w.Ops[0].Value == last
			})
			if i < 0 {
				return false
			}
			f(t, h[i])
			return true
		})
	}
}

// TestSeededAnomaliesAreFound seeds each anomaly into valid histories by changing or adding transactions.
func TestSeededAnomaliesAreFound(t *testing.T) {
	for name, test := range map[string]struct {
		want   Kind
		change func(h []*Txn) bool
		more   [][]Op
	}{
		"write cycle":          {Cycle, nil, [][]Op{{put("x", -1), put("y", -2)}, {put("x", -3), put("y", -4)}, {seen("x", -1, -3)}, {seen("y", -4, -2)}}},
		"intermediate read":    {IntermediateRead, nil, [][]Op{{put("x", -1), put("x", -2)}, {seen("x", -1)}, {seen("x", -1, -2)}}},
		"circular information": {Cycle, nil, [][]Op{{put("x", -1), seen("y", -2)}, {put("y", -2), seen("x", -1)}}},
		"read skew":            {Cycle, nil, [][]Op{{put("x", -1), put("y", -2)}, {seen("x", -1), seen("y")}, {seen("y", -2)}}},
		"write skew":           {Cycle, nil, [][]Op{{seen("x"), put("y", -1)}, {seen("y"), put("x", -2)}, {seen("x", -2), seen("y", -1)}}},
		"lost update":          {Cycle, nil, [][]Op{{seen("x"), put("x", -1)}, {seen("x"), put("x", -2)}, {seen("x", -1, -2)}}},
		"lost append":          {LostAppend, nil, [][]Op{{put("x", -1)}, {put("x", -2)}, {seen("x", -1)}}},
		"garbage":              {Garbage, nil, [][]Op{{put("x", -1)}, {seen("x", -1, -9)}}},
		"ran twice":            {Duplicate, nil, [][]Op{{put("x", -1)}, {put("x", -2)}, {seen("x", -1, -2, -1)}}},
		"value used twice":     {Malformed, nil, [][]Op{{put("x", -1)}, {put("x", -1)}}},
		"stale read":           {RealTime, staleRead, nil},
		"aborted read":         {AbortedRead, corrupt(func(_, w *Txn) { w.Outcome = Aborted }), nil},
		"read from the future": {RealTime, corrupt(func(r, w *Txn) { w.Call, w.Return = r.Return+1, r.Return+2 }), nil},
		"incompatible orders": {IncompatibleOrder, corrupt(func(r, _ *Txn) {
			r.Ops[0].List = slices.Clone(r.Ops[0].List)
			slices.Reverse(r.Ops[0].List[:2])
		}), nil},
		"own append missed": {Internal, corrupt(func(r, _ *Txn) { r.Ops = append([]Op{put(r.Ops[0].Key, -1)}, r.Ops...) }), nil},
		"non-repeatable read": {Internal, corrupt(func(r, _ *Txn) {
			r.Ops = append([]Op{seen(r.Ops[0].Key, r.Ops[0].List[:2]...)}, r.Ops...)
		}), nil},
		"returned before its call": {Malformed, corrupt(func(r, _ *Txn) { r.Return = r.Call - 1 }), nil},
	} {
		t.Run(name, func(t *testing.T) {
			for seed := range uint64(4) {
				h := generate(seed, 2000, 0)
				if test.change != nil && !test.change(h) {
					t.Fatalf("seed %d: no suitable transaction to change", seed)
				}
				at := h[len(h)/2].Call
				for i, ops := range test.more {
					h = append(h, &Txn{ID: fmt.Sprintf("seeded-%d", i), Outcome: Committed, Call: at + int64(i), Return: at + 1000 + int64(i), Ops: ops})
				}
				if name == "lost append" { // a much later read misses it as well
					h = append(h, &Txn{ID: "late", Outcome: Committed, Call: at + 100_000, Return: at + 100_010, Ops: []Op{seen("x", -1)}})
				}
				r := CheckLists(h)
				if r.Found[test.want] == 0 {
					t.Fatalf("seed %d: found %v, want %v", seed, r.Found, test.want)
				}
				if seed == 0 {
					t.Log(r.Anomalies[0])
				}
			}
		})
	}
}

func TestObservedUnknownCountsAsCommitted(t *testing.T) {
	r := CheckLists([]*Txn{
		{ID: "u", Outcome: Unknown, Call: 1, Ops: []Op{put("x", 1), put("y", 2)}},
		{ID: "r", Outcome: Committed, Call: 2, Return: 3, Ops: []Op{seen("x", 1)}},
		{ID: "s", Outcome: Committed, Call: 4, Return: 5, Ops: []Op{seen("y")}},
	})
	if r.Found[RealTime] == 0 {
		t.Fatalf("r saw u and the later s did not: found %v, want a real-time violation", r.Found)
	}
	text := r.Anomalies[0].String()
	for _, part := range []string{"real-time violation", "T1 = ", "T1 before T2: ", "append(x, 1)", "unknown"} {
		if !strings.Contains(text, part) {
			t.Errorf("the report does not contain %q:\n%s", part, text)
		}
	}
}
