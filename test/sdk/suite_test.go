package sdk

import (
	"flag"
	"fmt"
	"maps"
	"os"
	"path"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/concordat-tx/concordat/cmd/concordat/local"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

var (
	languages = flag.String("languages", "go", "the libraries to test, separated by commas, or all")
	all       = flag.Bool("all", false, "test every variant, not only the main ones")
	onMySQL   = flag.Bool("mysql", false, "test on MySQL instead of PostgreSQL and MariaDB")
	targets   = flag.Int("targets", 3, "how many applications are tested at a time")
	width     = flag.Int("cases", min(12, 3*runtime.GOMAXPROCS(0)), "how many cases run at a time in each application")
)

func TestMain(m *testing.M) { os.Exit(Main(m)) }

// cases start in this order.
var cases = slices.Concat(slowCases, headerCases, signingCases, sqlCases, clusterCases, requestCases, overlapCases, localRollbackCases,
	responseCases, secondCallCases, aloneCases, conflictCases, settingCases, tenantCases, sessionLockCases,
	afterCommitCases, timeoutCases, chosenIDCases, routeCases, protectedReadCases, reportCases, holdCases, loadCases)

var (
	onPostgres = []Engine{Postgres, Pgbouncer}
	onInnoDB   = []Engine{MariaDB, MySQL}
	// A session behind pgbouncer has no settings of its own.
	withSessions = []Engine{Postgres, MariaDB, MySQL}
)

// kv is the name of a KV participant.
const kv = "kv"

// poolSize is enough for all cases that run at a time.
const poolSize = 32

// installation is a cluster with two databases on each server.
type installation struct {
	*System
	databases map[Engine][2]*Database
	fixtures  *sync.Once
}

func install(t *testing.T, nodes int, engines ...Engine) installation {
	skip.IfMissing(t, dbserver.Installed())
	in := installation{databases: map[Engine][2]*Database{}, fixtures: new(sync.Once)}
	started := make([]*Server, len(engines))
	Concurrently(len(engines), func(i int) { started[i] = StartServer(t, engines[i]) })
	if t.Failed() {
		t.FailNow()
	}
	var list []*Database
	for _, server := range started {
		name := string(server.Engine)
		a, b := server.NewDatabase(t, name+"-a", name+"-strict"), server.NewDatabase(t, name+"-b")
		in.databases[server.Engine], list = [2]*Database{a, b}, append(list, a, b)
	}
	in.databases[Pgbouncer] = in.databases[Postgres]
	quiet := []string{"--log-level", "warn"}
	in.System = Start(t, local.Config{Nodes: nodes, Participants: []string{kv}, ServerArgs: quiet, ParticipantArgs: quiet}, list...)
	return in
}

// target starts an application.
func (in installation) target(t *testing.T, language, variant string, engine Engine, env ...string) *Target {
	in.fixtures.Do(func() { // not in install, because they would distort the figures of TestContention
		for pair := range slices.Chunk(in.Databases, 2) {
			defineFixtures(t, pair[0], pair[1])
		}
	})

	a, b := in.databases[engine][0], in.databases[engine][1]
	pools := Pools{A: a.Pool(poolSize), B: b.Pool(poolSize), Strict: a.Pool(1)}
	if pools.Strict.Participant = a.Participants[1]; engine == Pgbouncer {
		pools = pools.Pooled(t)
	}
	return &Target{
		System: in.System, App: in.StartApp(t, language, variant, pools, env...), Language: language, Variant: variant,
		Engine: engine, Pools: pools, A: a, B: b, owner: t, peers: map[string]*App{},
	}
}

// limited calls each function, at most n at a time. Unlike with t.Parallel, each level of subtests has its own limit.
func limited(n int, functions []func()) {
	var wg sync.WaitGroup
	slots := make(chan struct{}, n)
	for _, f := range functions {
		slots <- struct{}{}
		wg.Go(func() {
			defer func() { <-slots }()
			f()
		})
	}
	wg.Wait()
}

// selected reports whether the flags select a variant.
func selected(main bool, engine Engine) bool {
	main = main && engine != Pgbouncer
	return (engine == MySQL) == *onMySQL && (*all || main)
}

func languageNames() []string {
	if *languages == "all" {
		return slices.Sorted(maps.Keys(Languages))
	}
	return strings.Split(*languages, ",")
}

// testsGo reports whether the flags select what only Go has.
func testsGo() bool { return slices.Contains(languageNames(), "go") }

// thorough skips a test of Go that is not for 'make test'.
func thorough(t *testing.T) {
	if !testsGo() || !selected(false, Postgres) {
		t.Skip("runs with -all, for Go")
	}
}

// servers returns the engines that the flags select.
func servers() []Engine {
	if *onMySQL {
		return []Engine{MySQL}
	}
	return []Engine{Postgres, MariaDB}
}

func TestSuite(t *testing.T) {
	t.Parallel()
	engines := servers()
	names := languageNames()
	skip.IfMissing(t, dbserver.Installed())
	for _, language := range names {
		go build(language) // while the servers start; StartApp reports the error
	}
	in := install(t, 1, engines...)
	var tests []func()
	for _, language := range names {
		_, err := build(language)
		must(t, err)
		for _, v := range Languages[language].Variants {
			for i, engine := range v.On {
				if !selected(v.Main, engine) {
					continue
				}
				tests = append(tests, func() {
					t.Run(fmt.Sprintf("%s/%s/%s", language, v.Name, engine), func(t *testing.T) {
						testTarget(t, in.target(t, language, v.Name, engine), v, v.Main && i == 0)
					})
				})
			}
		}
	}
	if testsGo() && *all {
		if !*onMySQL {
			engines = append(engines, Pgbouncer)
		}
		tests = append(tests, func() { t.Run("joined", func(t *testing.T) { joinsWithFewLines(t, in, engines) }) })
	}
	limited(*targets, tests)
	if !t.Failed() {
		in.Audit(t)
	}
}

// warmUp is not a subtest, so that it also precedes a single case. It loads the application's code, which can take
// longer than the timeouts of some cases.
var warmUp = Case{Run: func(c *C) {
	x, y := c.Rows()
	c.Transaction(x.Add(-10), c.Call(y.Add(10))).OK()
	x.Is(90)
	y.Is(110)
}}

func testTarget(t *testing.T, target *Target, v Variant, once bool) {
	target.Run(t, warmUp, false)
	language := Languages[target.Language]
	var together, alone []func()
	if slices.Contains(withSessions, target.Engine) {
		together = append(together, func() { t.Run("differential", func(t *testing.T) { testDifferential(t, target) }) })
	}
	add := func(k Case, role string, inService bool) {
		test := func() {
			t.Run(k.Name+role, func(t *testing.T) {
				if reason := language.Skip.Reason(k.Name) + v.Skip.Reason(k.Name); reason != "" {
					t.Skip(reason)
				}
				target.Run(t, k, inService)
			})
		}
		if k.Alone {
			alone = append(alone, test)
		} else {
			together = append(together, test)
		}
	}
	for _, k := range slices.Concat(cases, language.Cases) {
		switch {
		case k.On != nil && !slices.Contains(k.On, target.Engine), k.Once && !once, k.Thorough && !*all:
		case k.BothRoles:
			add(k, ", in a caller", false)
			add(k, ", in a service", true)
		default:
			add(k, "", false)
		}
	}
	limited(*width, together)
	limited(1, alone)
	if !t.Failed() {
		target.Run(t, Case{Run: poolsAreFull}, false)
	}
}

func poolsAreFull(c *C) {
	c.Helper()
	returnsConnections(c, c.App)
	for _, peer := range c.peers {
		if peer.Running() {
			returnsConnections(c, peer)
		}
	}
}

func returnsConnections(c *C, app *App) {
	c.Helper()
	eventually.Within(c, *Free, "every connection is back in its pool", func() bool {
		n, err := app.InUse(c.Context())
		return err == nil && n == 0
	})
}

// A pattern that matches nothing is left over from a renamed case.
func TestSkippedCasesExist(t *testing.T) {
	for name, language := range Languages {
		patterns := slices.Collect(maps.Keys(language.Skip))
		for _, v := range language.Variants {
			patterns = slices.AppendSeq(patterns, maps.Keys(v.Skip))
		}
		for _, pattern := range patterns {
			if !slices.ContainsFunc(slices.Concat(cases, language.Cases), func(k Case) bool { ok, _ := path.Match(pattern, k.Name); return ok }) {
				t.Errorf("%s skips %q, which matches no case", name, pattern)
			}
		}
	}
}
