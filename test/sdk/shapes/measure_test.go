//go:build soak

package shapes

import (
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/sdk/harness"
)

const (
	poolSize = 8
	// Each shape first runs this often without being measured, so that the drivers have prepared their statements.
	warmUpRounds = 1
	// Memory needs a full garbage collection before each request, so it has fewer rounds.
	memoryRounds = 3
)

// A subject is a running application.
type subject struct {
	*testbed
	application
	app   *harness.App
	trips map[string]func() int64 // by pool
	// The time of these threads is not counted, because it ends once a server is warm.
	compilers []string
}

func (b *testbed) start(t *testing.T, a application) *subject {
	for _, d := range b.databases {
		d.Do(t, "TRUNCATE accounts") // so that the plans do not depend on earlier applications
	}

	s := &subject{testbed: b, application: a, trips: map[string]func() int64{}}
	pools := harness.Pools{Strict: b.databases["a"].Pool(1)}
	pools.A, s.trips["a"] = b.databases["a"].Pool(poolSize).Counted(t)
	pools.B, s.trips["b"] = b.databases["b"].Pool(1).Counted(t)
	s.app = b.system.StartApp(t, a.language, a.variant, pools, a.env...)
	s.compilers = compilerThreads(t, s.app.PID())

	mixed := shape{seeded: true, write: func(r *request) {
		r.steps = []harness.Step{r.read(r.first), r.begin(r.add(r.first)), r.query(2, "SELECT balance FROM accounts WHERE id = %d", r.first)}
	}}
	for range a.warmUps {
		s.run(t, mixed, 1, true, false)
	}
	return s
}

// measure compares the selected shapes with their controls.
func (s *subject) measure(t *testing.T, pattern *regexp.Regexp) (all []comparison) {
	for _, each := range shapes {
		applies := (each.only == nil || each.only(s.application, s.engine)) && (!each.partitioned || s.engine == harness.Postgres)
		if applies && pattern.MatchString(each.name) {
			t.Run(each.name, func(t *testing.T) { all = append(all, s.measureCPU(t, each)) })
		}
	}

	// Memory comes last, because a full collection can discard compiled code.
	for i := range all {
		s.measureMemory(t, &all[i])
	}
	return all
}

func (s *subject) measureCPU(t *testing.T, of shape) comparison {
	c := comparison{shape: of, application: s.application.name, engine: s.engine}
	c.usual.n, c.tenfold.n = of.usual**scale, 10*of.usual**scale

	var idle []float64
	for round := range warmUpRounds + *rounds {
		idle = append(idle, s.run(t, shape{write: func(*request) {}}, 0, false, false).appCPU)
		for _, p := range c.sizes() {
			for _, inTransaction := range [][]bool{{false, true}, {true, false}}[round%2] {
				if got := s.run(t, of, p.n, inTransaction, false); round >= warmUpRounds {
					side := p.side(inTransaction)
					side.appCPU = append(side.appCPU, got.appCPU)
					side.serverCPU = append(side.serverCPU, got.serverCPU)
					side.trips = append(side.trips, got.trips)
					p.longest, p.streamed = got.longest, got.streamed
				}
			}
		}
	}

	// What the HTTP server spends on an empty script is no part of either side.
	for _, p := range c.sizes() {
		for _, values := range [][]float64{p.control.appCPU, p.library.appCPU} {
			for i := range values {
				values[i] = max(0, values[i]-median(idle))
			}
		}
	}
	return c
}

func (s *subject) measureMemory(t *testing.T, c *comparison) {
	for _, p := range c.sizes() {
		for _, inTransaction := range []bool{false, true} {
			side := p.side(inTransaction)
			for range memoryRounds {
				side.memory = append(side.memory, s.run(t, c.shape, p.n, inTransaction, true).memory)
				if side.memory[0] < memoryNoise {
					break // no target depends on so small a figure
				}
			}
		}
	}
	c.warned = strings.Contains(s.app.Tail(1<<20), "into memory")
}

// A sample is what one request has cost.
type sample struct {
	*request
	appCPU, serverCPU, trips, memory float64
}

// run sends one request, and checks that it has done its work. The application parses the script in an earlier request.
func (s *subject) run(t *testing.T, of shape, n int, inTransaction, withMemory bool) sample {
	r := s.newRequest(t, of, n, s.app)
	s.post(t, harness.Op("store", r.steps...))
	script := harness.Op("recall")
	if inTransaction {
		script = harness.Op("transaction", script).With("timeout", harness.Timeout).With("hold", r.holds).With("max_retries", 0).With("no_read_waits", true)
	}

	memory := func() float64 { return 0 }
	if withMemory {
		s.post(t, harness.Op("collect"))
		memory = watchMemory(t, s.app.PID())
	}

	processes := s.server.Processes()
	trips, app, server := s.trips[r.db](), readClocks(s.app.PID()), readClocks(processes...)
	compiling := threadTime(t, s.compilers)
	report := s.post(t, script)
	compiling = threadTime(t, s.compilers) - compiling
	got := sample{
		request:   r,
		appCPU:    readClocks(s.app.PID()).since(app) - compiling,
		serverCPU: readClocks(processes...).since(server),
		trips:     float64(s.trips[r.db]() - trips),
		memory:    memory(),
	}

	if !slices.Equal(report.Results, r.results) {
		t.Fatalf("%s: got the results %q, want %q", of.name, report.Results, r.results)
	}
	if inTransaction && (report.Runs != 1 || len(report.Pending) > 0) {
		t.Fatalf("%s: want one complete run, got %+v", of.name, report)
	}
	if total := s.databases[r.db].Column(t, r.audit); !slices.Equal(total, []string{strconv.FormatInt(r.total, 10)}) {
		t.Fatalf("%s: %s returns %q, want %d", of.name, r.audit, total, r.total)
	}
	return got
}

func (s *subject) post(t *testing.T, step harness.Step) harness.Report {
	t.Helper()
	response, err := s.app.Post(t.Context(), "/run", nil, step)
	must(t, err)
	if response.Status != 200 {
		t.Fatalf("status %d: %.2000s", response.Status, response.Error.Message+string(response.Body))
	}
	return response.Report
}
