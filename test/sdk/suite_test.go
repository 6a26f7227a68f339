package sdk

import (
	"flag"
	"fmt"
	"maps"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

var (
	languages = flag.String("languages", "go", "the libraries to test, separated by commas, or all")
	databases = flag.String("databases", "postgres,mariadb", "the servers to test on, separated by commas: postgres, mariadb, mysql")
	all       = flag.Bool("all", false, "run each case in every combination of variant and database, and the slow tests")
	listing   = flag.String("listing", "a", "the database, a or b, whose table concordat.setting has rows in PostgreSQL; that of the other is empty")
	targets   = flag.Int("targets", 1, "how many applications are tested at a time")
	width     = flag.Int("cases", min(12, 3*runtime.GOMAXPROCS(0)), "how many cases run at a time in each application")
)

func TestMain(m *testing.M) { os.Exit(Main(m)) }

// cases start in this order.
var cases = slices.Concat(slowCases, outageCases, headerCases, reasonCases, exceptionCases, signingCases, sqlCases, scanningCases, clusterCases, requestCases, snapshotCases, renewalCases, readWaitCases, silentCases, overlapCases, localRollbackCases,
	sharedReadCases, subtransactionCases, responseCases, declinedCases, secondCallCases, aloneCases, conflictCases, waitCases, handlerCases, settingCases, tenantCases, deferredTriggerCases, sessionLockCases,
	afterCommitCases, callbackCases, timeoutCases, chosenIDCases, routeCases, gatewayCases, protectedReadCases, reportCases, onePhaseCases, serializableCases,
	holdCases, replayCases, concurrencyLimitCases, loadCases)

var (
	onPostgres = []Engine{Postgres, Pgbouncer}
	onInnoDB   = []Engine{MariaDB, MySQL}
	// A session behind pgbouncer has no settings of its own.
	withSessions = []Engine{Postgres, MariaDB, MySQL}
)

// notListing returns the pool whose database lists no settings.
func notListing() string {
	if *listing == "a" {
		return "b"
	}
	return "a"
}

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

var quiet = []string{"--log-level", "warn"}

func startServers(t *testing.T, engines []Engine) []*Server {
	skip.IfMissing(t, dbserver.Installed())
	started := make([]*Server, len(engines))
	Concurrently(len(engines), func(i int) { started[i] = StartServer(t, engines[i]) })
	if t.Failed() {
		t.FailNow()
	}
	return started
}

func install(t *testing.T, nodes int, engines ...Engine) installation {
	in := installation{databases: map[Engine][2]*Database{}, fixtures: new(sync.Once)}
	var list []*Database
	for _, server := range startServers(t, engines) {
		name := string(server.Engine)
		a := server.NewDatabase(t, name+"-a", name+"-strict")
		b := server.NewDatabase(t, name+"-b")
		in.databases[server.Engine] = [2]*Database{a, b}
		list = append(list, a, b)
	}
	in.databases[Pgbouncer] = in.databases[Postgres]
	in.System = Start(t, localcluster.Config{Nodes: nodes, Participants: []string{kv}, ServerArgs: quiet, ParticipantArgs: quiet}, list...)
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
		Engine: engine, Pools: pools, A: a, B: b, Owner: t, Peers: map[string]*App{},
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

func languageNames() []string {
	if *languages == "all" {
		return slices.Sorted(maps.Keys(Languages))
	}
	return strings.Split(*languages, ",")
}

// testsGo reports whether the flags select what only Go has.
func testsGo() bool { return slices.Contains(languageNames(), "go") }

// thorough skips a test of Go that is for 'make soak'.
func thorough(t *testing.T) {
	if !testsGo() || !*all || !selected(Postgres) {
		t.Skip("runs with -all, for Go")
	}
}

// servers returns the engines that the flags select.
func servers() (engines []Engine) {
	for name := range strings.SplitSeq(*databases, ",") {
		if !slices.Contains(withSessions, Engine(name)) {
			panic(fmt.Sprintf("-databases has %q, which is not one of %s", name, withSessions))
		}
		engines = append(engines, Engine(name))
	}
	return engines
}

// selected reports whether the flags select the server of an engine.
func selected(engine Engine) bool {
	if engine == Pgbouncer {
		engine = Postgres
	}
	return slices.Contains(servers(), engine)
}

// buildFirst builds the applications, and only then lets the test run beside others. Parallel tests wait until every
// test has come this far, so none of their deadlines competes with a compiler.
func buildFirst(t *testing.T, languages ...string) {
	skip.IfMissing(t, dbserver.Installed())
	for _, language := range languages {
		_, err := BuildApp(language)
		must(t, err)
	}
	t.Parallel()
}

func TestSuite(t *testing.T) {
	buildFirst(t, languageNames()...)
	engines := servers()
	in := install(t, 1, engines...)

	var tests []func()
	for _, language := range languageNames() {
		for _, p := range passes(Languages[language], *all) {
			if !selected(p.engine) {
				continue
			}
			tests = append(tests, func() {
				t.Run(language+"/"+p.String(), func(t *testing.T) {
					testTarget(t, in.target(t, language, p.variant.Name, p.engine), p.cases)
				})
			})
		}
	}
	if testsGo() && *all {
		if selected(Pgbouncer) {
			engines = append(engines, Pgbouncer)
		}
		tests = append(tests, func() { t.Run("joined", func(t *testing.T) { joinsWithFewLines(t, in, engines) }) })
	}

	limited(*targets, tests)
	if !t.Failed() {
		in.Audit(t)
	}

	if pair, ok := in.databases[Postgres]; ok {
		empty := map[string]*Database{"a": pair[0], "b": pair[1]}[notListing()]
		if listed := empty.Column(t, "SELECT name FROM concordat.setting"); len(listed) > 0 {
			t.Errorf("a case has listed %q in the database %s, so later ones have not met an empty table", listed, notListing())
		}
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

func testTarget(t *testing.T, target *Target, cases []Case) {
	target.Run(t, warmUp, false)

	var together, alone []func()
	add := func(k Case, role string, inService bool) {
		test := func() {
			t.Run(k.Name+role, func(t *testing.T) {
				defer forbidSkip(t)
				defer lockValidations(target.Engine, k)()
				target.Run(t, k, inService)
			})
		}
		if k.Alone {
			alone = append(alone, test)
		} else {
			together = append(together, test)
		}
	}
	for _, k := range cases {
		switch {
		case k.Name == differential.Name:
			together = append(together, func() { t.Run(k.Name, func(t *testing.T) { testDifferential(t, target) }) })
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

// forbidSkip fails a case that has skipped itself, because this may have been the only pass that has it.
func forbidSkip(t *testing.T) {
	if t.Skipped() {
		t.Error("a case must not skip itself: say where it applies with On, Only or the variant's Skip")
	}
}

func poolsAreFull(c *C) {
	c.Helper()
	returnsConnections(c, c.App)
	for _, peer := range c.Peers {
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

// addCases gives a language cases of its own.
func addCases(name string, cases ...[]Case) {
	language := Languages[name]
	language.Cases = slices.Concat(cases...)
	Languages[name] = language
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
