package fsm

import (
	"slices"
	"sort"
)

// SortedRecords has the finished transactions of a snapshot in a list's order. Without it, each page of a long list
// would scan them all. It is immutable, and not part of the state.
type SortedRecords struct {
	entries []sortedRecord
	// before is the position of the snapshot's last record. The entries are those with a lower one, because a later
	// record may have the same.
	before uint64
}

type sortedRecord struct {
	id, encoded          string
	beginIndex, position uint64
}

func (r *sortedRecord) compare(o Order, id string, beginIndex uint64) int {
	return o.compareKeys(r.id, r.beginIndex, id, beginIndex)
}

// Sort prepares ListQuery.Sorted.
func (s *Snapshot) Sort(o Order) *SortedRecords {
	records := &s.finished.records
	sorted := &SortedRecords{entries: make([]sortedRecord, 0, records.len()), before: s.finished.lastPosition()}
	for n := records.first; n < records.end && records.at(n).position < sorted.before; n++ {
		r := records.at(n)
		id, beginIndex, _ := decodeHead(r.encoded)
		sorted.entries = append(sorted.entries, sortedRecord{id, r.encoded, beginIndex, r.position})
	}
	slices.SortFunc(sorted.entries, func(a, b sortedRecord) int { return a.compare(o, b.id, b.beginIndex) })
	return sorted
}

// Suits reports whether s has nearly all records of a snapshot. A page must scan the others.
func (s *SortedRecords) Suits(snapshot *Snapshot) bool {
	records := &snapshot.finished.records
	return int(records.end-s.firstMissing(records)) <= 1000+records.len()/20
}

// firstMissing returns the number of the first record that is newer than the entries.
func (s *SortedRecords) firstMissing(records *queue[record]) uint64 {
	isMissing := func(i int) bool { return records.at(records.first+uint64(i)).position >= s.before }
	return records.first + uint64(sort.Search(records.len(), isMissing))
}

// fill adds its part of a page, and returns the number of the first record of f that the caller must still scan.
func (s *SortedRecords) fill(p *page[*Txn], q ListQuery, after *Txn, f *finishedTxns) (first uint64) {
	records := &f.records
	if records.len() == 0 || f.lastPosition() < s.before {
		return records.first
	}

	// Some records of the oldest position may have been dropped since. Only f can tell which, so those come from f.
	oldest := records.at(records.first).position
	matches := 0
	add := func(encoded string) {
		if t := decodeTxn(encoded); (q.After == "" || q.Order.compare(t, after) > 0) && q.Match(t) {
			p.add(t)
			matches++
		}
	}
	start := sort.Search(len(s.entries), func(i int) bool {
		return q.After == "" || s.entries[i].compare(q.Order, after.ID, after.BeginIndex) > 0
	})
	for _, r := range s.entries[start:] {
		if matches > p.limit {
			break
		}
		if r.position > oldest {
			add(r.encoded)
		}
	}

	first = s.firstMissing(records)
	for n := records.first; n < first && records.at(n).position == oldest; n++ {
		add(records.at(n).encoded)
	}
	return first
}
