//go:build soak

package shapes

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/concordat-tx/concordat/test/sdk/harness"
)

const (
	maxRatio  = 2
	maxGrowth = 12
	// maxTextCopies is the memory that the library may add, in copies of the longest statement.
	maxTextCopies = 3
	// maxExtraTrips applies to a write and its reads in autocommit mode on PostgreSQL.
	maxExtraTrips = 9
	// memoryNoise is how many MB of garbage a runtime keeps before it collects.
	memoryNoise = 5
)

// A comparison has the figures of one shape, application and server.
type comparison struct {
	shape          shape
	application    string
	engine         harness.Engine
	usual, tenfold pair
	// warned says that the library has logged that it cannot stream.
	warned bool
}

// A pair has the figures of one size.
type pair struct {
	n                 int
	control, library  series
	longest, streamed int // as in request
}

// A series has a value for each round, in milliseconds, round trips and MB.
type series struct{ appCPU, serverCPU, trips, memory []float64 }

var engineNames = map[harness.Engine]string{harness.Postgres: "PostgreSQL", harness.MySQL: "MySQL", harness.MariaDB: "MariaDB"}

func (c comparison) String() string {
	return fmt.Sprintf("%s, %s on %s", c.shape.name, c.application, engineNames[c.engine])
}

func (c *comparison) sizes() []*pair { return []*pair{&c.usual, &c.tenfold} }

// judged returns the sizes to which maxRatio applies.
func (c *comparison) judged() []*pair {
	return slices.DeleteFunc(c.sizes(), func(p *pair) bool { return p.n < c.shape.judgedFrom })
}

// worse returns the judged size with the higher ratio.
func (c *comparison) worse() *pair {
	return slices.MaxFunc(c.judged(), func(a, b *pair) int { return cmp.Compare(a.ratio(), b.ratio()) })
}

func (p *pair) side(inTransaction bool) *series {
	if inTransaction {
		return &p.library
	}
	return &p.control
}

func (s *series) cpu() []float64 {
	sums := slices.Clone(s.appCPU)
	for i := range sums {
		sums[i] += s.serverCPU[i]
	}
	return sums
}

// quotients divides round by round, because the machine's speed varies between rounds.
func quotients(dividends, divisors []float64) []float64 {
	all := slices.Clone(dividends)
	for i := range all {
		all[i] /= divisors[i]
	}
	return all
}

func median(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }

func (p *pair) ratios() []float64 { return quotients(p.library.cpu(), p.control.cpu()) }
func (p *pair) ratio() float64    { return median(p.ratios()) }

// growth returns by what factor ten times the work raises the CPU time and the memory.
func (c *comparison) growth(inTransaction bool) (cpu, memory float64) {
	usual, tenfold := c.usual.side(inTransaction), c.tenfold.side(inTransaction)
	return median(quotients(tenfold.cpu(), usual.cpu())), max(median(tenfold.memory), memoryNoise) / max(median(usual.memory), memoryNoise)
}

// misses describes each target that is missed.
func (c *comparison) misses() (all []string) {
	miss := func(format string, args ...any) { all = append(all, fmt.Sprintf(format, args...)) }

	for _, p := range c.judged() {
		if p.ratio() > maxRatio {
			miss("at n = %d, %.2f times the control's CPU time", p.n, p.ratio())
		}
	}

	// If the work itself grows faster than n, as a long CASE does, the library is held to the control's growth instead.
	cpu, memory := c.growth(true)
	controlCPU, controlMemory := c.growth(false)
	if cpu > maxGrowth*max(1, controlCPU/10) {
		miss("ten times the work takes %.1f times the CPU time, and %.1f times in the control", cpu, controlCPU)
	}
	if memory > maxGrowth*max(1, controlMemory/10) {
		miss("ten times the work takes %.1f times the memory, and %.1f times in the control", memory, controlMemory)
	}

	p := &c.tenfold
	added := median(p.library.memory) - median(p.control.memory)
	if text := float64(p.longest) / 1e6; text > 0.1 && added > maxTextCopies*text+memoryNoise {
		miss("a statement of %.1f MB takes %.0f MB more than in the control", text, added)
	}
	if result := float64(p.streamed) / 1e6; c.shape.streams && added > max(result/2, memoryNoise) && !c.warned {
		miss("a streamed result of %.0f MB takes %.0f MB more than in the control, without a warning", result, added)
	}
	if trips, control := median(p.library.trips), median(p.control.trips); c.shape.sharesTrips && c.engine == harness.Postgres && trips > control+maxExtraTrips {
		miss("%.0f round trips, and %.0f in the control", trips, control)
	}
	return all
}
