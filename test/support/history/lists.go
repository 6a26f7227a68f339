package history

import (
	"fmt"
	"slices"
)

// CheckLists checks a complete history of list transactions, given in any order. It does not modify txns.
func CheckLists(txns []*Txn) *Report {
	c := &checker{report: &Report{Found: map[Kind]int{}}, keys: map[string]int{}}
	c.collect(txns)
	c.readLists()
	for i := range c.lists {
		c.checkList(&c.lists[i])
	}
	if !c.broken { // dependencies need a consistent order of appends
		c.dependencies()
		c.realTime()
		c.cycles()
	}
	return c.report
}

// checker is one run of CheckLists. Transactions and lists are numbered.
type checker struct {
	report *Report
	txns   []*Txn // committed transactions, and unknown ones whose append was read
	keys   map[string]int
	lists  []list
	broken bool
	graph  graph
}

// list holds the observations of one key.
type list struct {
	key     string
	writers map[int64]writer // by value
	// longest is the longest read, which defines the order of the appends.
	longest []int64
	reader  *Txn
	// reads has each transaction's first read of the list, without its own appends.
	reads []read
	// unseen are transactions whose appends are in no read.
	unseen []int
}

type writer struct {
	txn    *Txn
	number int  // index in checker.txns, or -1
	last   bool // this is the transaction's last append to the list
}

type read struct {
	number int
	list   []int64
}

func (c *checker) list(key string) *list {
	i, ok := c.keys[key]
	if !ok {
		i = len(c.lists)
		c.keys[key] = i
		c.lists = append(c.lists, list{key: key, writers: map[int64]writer{}})
	}
	return &c.lists[i]
}

// addAnomaly records an anomaly. breaks means that it leaves the order of the appends undefined.
func (c *checker) addAnomaly(kind Kind, breaks bool, description string, txns ...*Txn) {
	a := &Anomaly{Kind: kind, Description: description}
	for _, t := range txns {
		if t != nil && !slices.Contains(a.Txns, t) {
			a.Txns = append(a.Txns, t)
		}
	}
	c.add(a)
	c.broken = c.broken || breaks
}

func (c *checker) add(a *Anomaly) {
	if c.report.Found[a.Kind]++; c.report.Found[a.Kind] <= maxAnomalies {
		c.report.Anomalies = append(c.report.Anomalies, a)
	}
}

// collect records the writer of each value and numbers the committed transactions. An unknown transaction counts
// as committed if a committed one read its append.
func (c *checker) collect(txns []*Txn) {
	for _, t := range txns {
		if t.Outcome == Committed && t.Return < t.Call {
			c.addAnomaly(Malformed, true, "it returned before it was called", t)
		}
		for i, op := range t.Ops {
			if !op.Append {
				continue
			}
			l := c.list(op.Key)
			if other, twice := l.writers[op.Value]; twice {
				c.addAnomaly(Malformed, true, fmt.Sprintf("both append %d to %s", op.Value, op.Key), other.txn, t)
			}
			last := !slices.ContainsFunc(t.Ops[i+1:], func(o Op) bool { return o.Append && o.Key == op.Key })
			l.writers[op.Value] = writer{txn: t, number: -1, last: last}
		}
	}
	seen := map[*Txn]bool{}
	if slices.ContainsFunc(txns, func(t *Txn) bool { return t.Outcome == Unknown }) {
		for _, t := range txns {
			for _, op := range t.Ops {
				for _, v := range op.List {
					if w := c.list(op.Key).writers[v].txn; w != nil && w.Outcome == Unknown && t.Outcome == Committed {
						seen[w] = true
					}
				}
			}
		}
	}
	for _, t := range txns {
		if t.Outcome != Committed && !seen[t] {
			continue
		}
		for _, op := range t.Ops {
			if op.Append {
				l := c.list(op.Key)
				w := l.writers[op.Value]
				w.number = len(c.txns)
				l.writers[op.Value] = w
			}
		}
		c.txns = append(c.txns, t)
	}
}

// readLists collects the reads of each list and checks each transaction's internal consistency.
func (c *checker) readLists() {
	for number, t := range c.txns {
		for i, op := range t.Ops {
			if op.Append {
				continue
			}
			// The transaction's own appends since its previous read of the list.
			var own []int64
			last := -1
			for j, before := range t.Ops[:i] {
				if before.Key == op.Key && before.Append {
					own = append(own, before.Value)
				} else if before.Key == op.Key {
					own = nil
					last = j
				}
			}
			others := op.List[:max(0, len(op.List)-len(own))]
			if !slices.Equal(op.List[len(others):], own) || last >= 0 && !slices.Equal(t.Ops[last].List, others) {
				c.addAnomaly(Internal, true, fmt.Sprintf("%s contradicts the transaction's earlier operations", op), t)
				continue
			}
			l := c.list(op.Key)
			if len(op.List) > len(l.longest) {
				l.longest = op.List
				l.reader = t
			}
			if last < 0 {
				l.reads = append(l.reads, read{number, others})
			}
		}
	}
}

// checkList finds the anomalies that involve only one list.
func (c *checker) checkList(l *list) {
	position := make(map[int64]int, len(l.longest))
	for at, v := range l.longest {
		w, known := l.writers[v]
		if first, twice := position[v]; twice {
			c.addAnomaly(Duplicate, true, fmt.Sprintf("%s holds %d at %d and at %d", l.key, v, first, at), l.reader, w.txn)
		} else if !known {
			c.addAnomaly(Garbage, true, fmt.Sprintf("%s holds %d, which was never appended", l.key, v), l.reader)
		} else if w.txn.Outcome == Aborted {
			c.addAnomaly(AbortedRead, true, fmt.Sprintf("%s holds %d of an aborted transaction", l.key, v), l.reader, w.txn)
		}
		position[v] = at
	}
	var last *Txn // the reader that was called last
	for _, r := range l.reads {
		t := c.txns[r.number]
		n := len(r.list)
		if last == nil || t.Call > last.Call {
			last = t
		}
		if n == 0 {
			continue
		}
		if !slices.Equal(r.list, l.longest[:n]) {
			c.addAnomaly(IncompatibleOrder, true, "of "+l.key, t, l.reader)
		}
		if w := l.writers[r.list[n-1]]; w.txn != nil && w.txn.Outcome != Aborted && !w.last && w.number != r.number {
			c.addAnomaly(IntermediateRead, true, fmt.Sprintf("the read of %s ends at %d, after which its transaction appended more", l.key, r.list[n-1]), t, w.txn)
		}
	}
	for v, w := range l.writers {
		if _, seen := position[v]; seen || w.number < 0 {
			continue
		}
		l.unseen = append(l.unseen, w.number)
		if last != nil && w.txn.Outcome == Committed && w.txn.Return < last.Call {
			c.addAnomaly(LostAppend, false, fmt.Sprintf("%d is not in %s", v, l.key), w.txn, last)
		}
	}
	slices.Sort(l.unseen)
	l.unseen = slices.Compact(l.unseen)
}
