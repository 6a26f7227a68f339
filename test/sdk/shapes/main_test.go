//go:build soak

package shapes

import (
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/sdk/harness"
)

var (
	languages = flag.String("languages", "go,java,python,typescript", "the libraries to measure, separated by commas")
	databases = flag.String("databases", "postgres,mysql", "the servers, separated by commas")
	selected  = flag.String("shapes", "", "a regular expression that selects shapes by name")
	scale     = flag.Int("scale", 1, "multiplies both sizes of each shape")
	rounds    = flag.Int("rounds", 9, "how often each request is measured")
	renew     = flag.Bool("renew", false, "write the figures into "+page)
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

// An application is a variant of a library's test application.
type application struct {
	name, language, variant string
	on                      []harness.Engine
	// warmUps is the number of transactions after which the runtime has compiled the library.
	warmUps int
	env     []string
}

var (
	everywhere = []harness.Engine{harness.Postgres, harness.MySQL, harness.MariaDB}

	// Where a language has a variant without an ORM, that is used, because an ORM adds the same cost to both sides.
	applications = []application{
		{name: "Go", language: "go", variant: "sql+http", on: everywhere, warmUps: 10},
		{name: "Java", language: "java", variant: "jdbc+servlet+httpclient", on: everywhere, warmUps: 300, env: []string{
			// The heap starts small and shrinks at once, so that the resident memory follows what is in use.
			"JAVA_TOOL_OPTIONS=-Xms16m -Xmn4m -XX:-ShrinkHeapInSteps -XX:MinHeapFreeRatio=10 -XX:MaxHeapFreeRatio=10",
			// Unlike in the suite, the optimizing compiler runs, and it starts early.
			"_JAVA_OPTIONS=-XX:TieredStopAtLevel=4 -XX:CompileThresholdScaling=0.2 -XX:-UseDynamicNumberOfCompilerThreads",
			"BENCHMARK=1",
		}},
		{name: "SQLAlchemy", language: "python", variant: "sqlalchemy+flask+requests", on: everywhere, warmUps: 10},
		{name: "Django", language: "python", variant: "django+wsgi+requests", on: []harness.Engine{harness.Postgres}, warmUps: 10},
		{name: "Node.js", language: "typescript", variant: "promises+fastify", on: everywhere, warmUps: 300, env: []string{
			"NODE_OPTIONS=--expose-gc --max-semi-space-size=4",
		}},
	}
)

// TestShapes fails if a request does not do its work, or misses a target.
func TestShapes(t *testing.T) {
	pattern, err := regexp.Compile(*selected)
	must(t, err)

	var all []comparison
	for name := range strings.SplitSeq(*databases, ",") {
		t.Run(name, func(t *testing.T) {
			bed := startTestbed(t, harness.Engine(name))
			for _, a := range applications {
				if slices.Contains(strings.Split(*languages, ","), a.language) && slices.Contains(a.on, bed.engine) {
					t.Run(a.name, func(t *testing.T) {
						measured := bed.start(t, a).measure(t, pattern)
						fmt.Printf("\n%s on %s\n\n%s\n", a.name, engineNames[bed.engine], details(measured))
						all = append(all, measured...)
					})
				}
			}
			bed.system.Audit(t)
		})
	}
	if len(all) == 0 {
		t.Fatal("nothing was measured")
	}

	if *renew && !t.Failed() {
		must(t, renewPage(all))
	}
	fmt.Printf("\n%s\n", overview(all))
	for _, c := range all {
		for _, miss := range c.misses() {
			t.Fail()
			fmt.Printf("Missed: %s: %s\n", c, miss)
		}
	}
	fmt.Printf("\nThe ten worst ratios\n\n%s\n", worstRatios(all, 10))
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
