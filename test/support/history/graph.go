package history

import (
	"cmp"
	"fmt"
	"slices"
)

// edge is a dependency: its source must be ordered before its target.
type edge struct {
	to    int32
	class class
	list  int32 // index of the list that implies it, or -1
}

// class is a bit set of dependency types.
type class uint8

const (
	ww class = 1 << iota // the target appended directly after the source
	wr                   // the target read the source's append
	rw                   // the source's read missed the target's append
	rt                   // the source returned before the target was called
)

// graph is the dependency graph. The first txns nodes are transactions; the rest are a chain of barriers at the
// times when transactions returned. The barriers encode real-time order with three edges per transaction instead
// of one per pair.
type graph struct {
	txns  int
	edges [][]edge
}

func (g *graph) add(from, to int, class class, list int) {
	if from != to {
		g.edges[from] = append(g.edges[from], edge{int32(to), class, int32(list)})
	}
}

// dependencies adds the ww, wr and rw edges.
func (c *checker) dependencies() {
	c.graph = graph{txns: len(c.txns), edges: make([][]edge, len(c.txns), 2*len(c.txns)+1)}
	for i, l := range c.lists {
		order := make([]int, len(l.longest))
		for at, v := range l.longest {
			order[at] = l.writers[v].number
		}
		// Lists only grow, so appends that no read observed come last, in any order.
		next := func(from, at int, class class) {
			if at < len(order) {
				c.graph.add(from, order[at], class, i)
				return
			}
			for _, u := range l.unseen {
				c.graph.add(from, u, class, i)
			}
		}
		for at, writer := range order {
			next(writer, at+1, ww)
		}
		for _, r := range l.reads {
			n := len(r.list)
			if n > 0 {
				c.graph.add(order[n-1], r.number, wr, i)
			}
			next(r.number, n, rw)
		}
	}
}

// realTime adds the barriers.
func (c *checker) realTime() {
	type event struct {
		at     int64
		ends   int // 0 for a call, 1 for a return; equal times count as overlapping
		number int
	}
	events := make([]event, 0, 2*len(c.txns))
	for i, t := range c.txns {
		events = append(events, event{t.Call, 0, i})
		if t.Outcome == Committed {
			events = append(events, event{t.Return, 1, i})
		}
	}
	slices.SortFunc(events, func(a, b event) int { return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.ends, b.ends)) })
	g := &c.graph
	barrier := -1
	open := false // open: no call since the latest barrier
	for _, e := range events {
		if e.ends == 1 {
			if !open {
				g.edges = append(g.edges, nil)
				if barrier >= 0 {
					g.add(barrier, len(g.edges)-1, rt, -1)
				}
				barrier = len(g.edges) - 1
				open = true
			}
			g.add(e.number, barrier, rt, -1)
			continue
		}
		open = false
		if barrier >= 0 {
			g.add(barrier, e.number, rt, -1)
		}
	}
}

// cycles reports disjoint cycles of data dependencies. If there are none, it includes the real-time edges.
func (c *checker) cycles() {
	removed := make([]bool, len(c.graph.edges))
	kind := Cycle
	for _, classes := range []class{ww | wr | rw, ww | wr | rw | rt} {
		for node := c.graph.onCycle(removed, classes); node >= 0 && c.report.Found[kind] < maxAnomalies; node = c.graph.onCycle(removed, classes) {
			cycle := c.graph.shortest(node, removed, classes)
			c.reportCycle(kind, cycle)
			for _, s := range cycle {
				removed[s.from] = true
			}
		}
		if c.report.Found[kind] > 0 {
			return
		}
		kind = RealTime
	}
}

// onCycle returns a node on a cycle, or -1. It uses depth-first search.
func (g *graph) onCycle(removed []bool, classes class) int32 {
	const onPath, done = 1, 2
	state := make([]uint8, len(g.edges))
	type frame struct {
		node int32
		next int // index of the next edge to follow
	}
	for root := range int32(len(g.edges)) {
		path := []frame{{node: root}}
		for len(path) > 0 {
			at := &path[len(path)-1]
			if state[at.node] == done || removed[at.node] || at.next == len(g.edges[at.node]) {
				state[at.node] = done
				path = path[:len(path)-1]
				continue
			}
			state[at.node] = onPath
			e := g.edges[at.node][at.next]
			at.next++
			if e.class&classes == 0 || removed[e.to] {
				continue
			}
			if state[e.to] == onPath {
				return e.to
			}
			path = append(path, frame{node: e.to})
		}
	}
	return -1
}

// step is an edge with its source.
type step struct {
	from int32
	edge
}

// shortest returns the shortest cycle through start, which must be on one. It uses breadth-first search.
func (g *graph) shortest(start int32, removed []bool, classes class) (cycle []step) {
	parent := map[int32]step{}
	queue := []int32{start}
	for ; parent[start].class == 0; queue = queue[1:] {
		for _, e := range g.edges[queue[0]] {
			if _, visited := parent[e.to]; !visited && e.class&classes != 0 && !removed[e.to] {
				parent[e.to] = step{queue[0], e}
				queue = append(queue, e.to)
			}
		}
	}
	for at := start; at != start || cycle == nil; at = parent[at].from {
		cycle = append(cycle, parent[at])
	}
	slices.Reverse(cycle)
	return cycle
}

// reportCycle records a cycle as an anomaly, omitting barriers.
func (c *checker) reportCycle(kind Kind, cycle []step) {
	a := &Anomaly{Kind: kind}
	for _, s := range cycle {
		if int(s.from) >= c.graph.txns {
			continue
		}
		key := ""
		if s.list >= 0 {
			key = c.lists[s.list].key
		}
		a.Txns = append(a.Txns, c.txns[s.from])
		a.Steps = append(a.Steps, map[class]string{
			ww: "it appended to " + key + " just before", wr: "its append to " + key + " was read",
			rw: "it read " + key + " without the other's append", rt: "it had ended before the other one began",
		}[s.class])
	}
	a.Description = fmt.Sprintf("these %d transactions have no valid serial order", len(a.Txns))
	c.add(a)
}
