package postgres

import (
	"fmt"
	"strconv"
	"testing"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A process that prepared or listed a branch detects its manual rollback and records that for the others.
func TestRolledBackByHand(t *testing.T) {
	for name, c := range map[string]struct {
		// order lists the processes that get the Commit: 0 prepared the branch, 1 listed it, 2 started afterwards.
		order []int
		want  []pb.Settled
	}{
		"process prepared it":   {[]int{0, 2}, []pb.Settled{pb.Settled_HEURISTIC_ROLLBACK, pb.Settled_HEURISTIC_ROLLBACK}},
		"process listed it":     {[]int{1, 2}, []pb.Settled{pb.Settled_HEURISTIC_ROLLBACK, pb.Settled_HEURISTIC_ROLLBACK}},
		"process started later": {[]int{2, 2}, []pb.Settled{pb.Settled_HEURISTIC_HAZARD, pb.Settled_HEURISTIC_HAZARD}},
	} {
		for _, result := range []bool{false, true} {
			for _, taken := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s, result %v, taken over %v", name, result, taken), func(t *testing.T) {
					b, first := openStore(t, Options{})
					st := sql("INSERT INTO counts VALUES ('k', 1)")
					if result {
						st = addOne("k")
					}
					w := b.work("t", 1, st)
					b.mustPrepare(first, w)
					gid, ref := first.owner().GID(w.Ref), w.Ref
					if taken {
						w = b.work("t", 2, st)
						ref = w.Ref
						b.mustPrepare(first, w)
					}
					second := b.second()
					b.mustHold(second, w)
					do(t, connect(t, b.dsn), "ROLLBACK PREPARED '"+gid+"'")
					stores := []*Store{first, second, b.second()}
					for i, who := range c.order {
						if st, err := stores[who].Commit(within(t, testTimeout), ref); err != nil || st.Settled != c.want[i] {
							t.Errorf("process %d: %v (%s), %v; want %v", who, st.Settled, st.Message, err, c.want[i])
						}
					}
					b.mustCount("k", 0)
				})
			}
		}
	}
}

// A missing branch is a hazard unless its xid is known to be aborted.
func TestUnknownXIDStatusIsHazard(t *testing.T) {
	b, s := openStore(t, Options{})
	w := b.work("t", 1, addOne("k"))
	for _, xid := range []uint64{1 << 62, 3} { // in the future; too old or not aborted
		s.prepared.add(w.Ref, xid)
		if st, err := s.Commit(within(t, testTimeout), w.Ref); err != nil || st.Settled != pb.Settled_HEURISTIC_HAZARD {
			t.Errorf("%v (%s), %v", st.Settled, st.Message, err)
		}
	}
}

func TestWiden(t *testing.T) {
	for _, c := range []struct {
		low        uint32
		near, want uint64
	}{
		{1000, 1005, 1000},
		{1005, 1000, 1005},
		{0xffff_fff0, 5<<32 + 10, 4<<32 + 0xffff_fff0},
		{10, 4<<32 + 0xffff_fff0, 5<<32 + 10},
	} {
		if got := widen(c.low, c.near); got != c.want {
			t.Errorf("%#x near %#x is %#x, want %#x", c.low, c.near, got, c.want)
		}
	}
}

func TestPreparedSetIsBounded(t *testing.T) {
	var p preparedSet
	for n := range uint64(maxGone + 10) {
		id := strconv.FormatUint(n, 10)
		p.add(participant.Ref{ID: id}, n)
		p.markGone([]string{id})
	}
	if len(p.gone) != maxGone || p.count() != 0 {
		t.Errorf("%d gone and %d prepared, want maxGone and 0", len(p.gone), p.count())
	}
}
