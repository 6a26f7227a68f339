package deadlocks

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
)

func nothingEnds(uint64) bool { return false }

// placedWait is a wait with its report.
type placedWait struct {
	*pb.LockWait
	participant string
	received    time.Time
}

// bruteCycle is a cycle that trying every path has found.
type bruteCycle struct {
	runs   []uint64
	victim uint64 // the youngest eligible run, or 0
}

// allCycles returns the cycles that use no wait twice, and whose waits existed at one instant.
func allCycles(reports map[string]report) (cycles []bruteCycle) {
	var all []placedWait
	for participant, r := range reports {
		for _, w := range r.waits {
			all = append(all, placedWait{w, participant, r.received})
		}
	}
	overlap := func(a, b placedWait) bool {
		return a.received.Sub(b.received).Milliseconds() <= int64(a.GetWaitMs()) && b.received.Sub(a.received).Milliseconds() <= int64(b.GetWaitMs())
	}

	var extend func(path []placedWait, c bruteCycle)
	extend = func(path []placedWait, c bruteCycle) {
		last := path[len(path)-1]
		for _, h := range last.GetHolders() {
			for _, w := range all {
				if w.GetRunKey() != h.GetRunKey() || slices.ContainsFunc(path, func(other placedWait) bool { return !overlap(w, other) }) {
					continue
				}
				next := bruteCycle{append(slices.Clone(c.runs), w.GetRunKey()), c.victim}
				if !w.GetProtected() && (w.participant != last.participant || w.GetSession() != h.GetSession()) {
					next.victim = max(c.victim, w.GetRunKey())
				}
				if w == path[0] {
					cycles = append(cycles, next)
				} else if !slices.Contains(path, w) {
					extend(append(slices.Clone(path), w), next)
				}
			}
		}
	}
	for _, w := range all {
		extend([]placedWait{w}, bruteCycle{})
	}
	return cycles
}

// randomReports returns up to eight waits of six runs. If isPlain, every run is eligible in each of its cycles.
func randomReports(random *rand.Rand, now time.Time, isPlain bool) map[string]report {
	reports := map[string]report{}
	for _, name := range []string{"a", "b", "c"} {
		reports[name] = report{received: now.Add(-time.Duration(random.IntN(100)) * time.Millisecond)}
	}
	session := func(suffixes ...string) string {
		return fmt.Sprint(1+random.IntN(6), suffixes[random.IntN(len(suffixes))])
	}

	for range 1 + random.IntN(8) {
		w := waits(session("", "x"), session("", "x"), session("", "x"))
		if w.Protected = random.IntN(6) == 0; isPlain {
			w = waits(session("x"), session(""), session(""))
		}
		w.Holders, w.WaitMs = w.Holders[:1+random.IntN(2)], random.Uint32N(200)

		name := string(rune('a' + random.IntN(3)))
		if r := reports[name]; !slices.ContainsFunc(r.waits, func(other *pb.LockWait) bool { return other.GetSession() == w.GetSession() }) {
			reports[name] = report{r.received, append(r.waits, w)}
		}
	}
	return reports
}

func TestAgainstTryingEveryPath(t *testing.T) {
	now, withVictims := time.Unix(1_800_000_000, 0), 0
	for seed := range uint64(20_000) {
		isPlain := seed%2 == 0
		reports := randomReports(rand.New(rand.NewPCG(seed, 0)), now, isPlain)
		cycles := allCycles(reports)
		var victims []uint64
		for _, c := range newGraph(reports, now, nothingEnds).cycles() {
			victims = append(victims, c.victim.run.key)
		}
		withVictims += min(1, len(victims))

		for _, c := range cycles {
			isSimple := len(slices.Compact(slices.Sorted(slices.Values(c.runs)))) == len(c.runs)
			if isSimple && c.victim != 0 && !slices.ContainsFunc(c.runs, func(key uint64) bool { return slices.Contains(victims, key) }) {
				t.Fatalf("seed %d: the cycle %v survives the victims %v", seed, c.runs, victims)
			}
		}
		// Each victim is the youngest eligible run of a cycle, and its only victim. The exception is a younger run that is not
		// eligible in that cycle, and is the victim of another one.
		for _, victim := range victims {
			isOther := func(key uint64) bool {
				return (key < victim || isPlain && key > victim) && slices.Contains(victims, key)
			}
			if !slices.ContainsFunc(cycles, func(c bruteCycle) bool { return c.victim == victim && !slices.ContainsFunc(c.runs, isOther) }) {
				t.Fatalf("seed %d: of the victims %v, %d has no cycle of its own in %v", seed, victims, victim, cycles)
			}
		}
	}
	if withVictims < 5000 || withVictims > 15_000 {
		t.Errorf("%d graphs have victims, so one kind is too rare", withVictims)
	}
}

func TestLargeGraphsAreCheap(t *testing.T) {
	const n = 1000
	shuffled := rand.New(rand.NewPCG(1, 0)).Perm(n)
	for name, c := range map[string]struct {
		holderOf func(i int) int
		victims  int
	}{
		"a ring in order of age":   {func(i int) int { return (i + 1) % n }, 1},
		"a ring in reverse order":  {func(i int) int { return (i + n - 1) % n }, 1},
		"a ring in no order":       {func(i int) int { return shuffled[(slices.Index(shuffled, i)+1)%n] }, 1},
		"a chain":                  {func(i int) int { return i + 1 }, 0},
		"a queue behind one cycle": {func(i int) int { return 1 - min(i, 1) }, 1},
		"pairs":                    {func(i int) int { return i ^ 1 }, n / 2},
	} {
		now := time.Now()
		r := report{received: now}
		for i := range n {
			r.waits = append(r.waits, waits(fmt.Sprint(i+1, "x"), fmt.Sprint(c.holderOf(i)+1)))
		}
		g := newGraph(map[string]report{"a": r}, now, nothingEnds)
		if victims := len(g.cycles()); victims != c.victims || g.steps > 20*n {
			t.Errorf("%s: %d victims after %d steps", name, victims, g.steps)
		}
	}
}
