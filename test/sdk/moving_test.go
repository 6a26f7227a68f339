package sdk

import (
	"fmt"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// TestMovingGuides checks that the guides for teams that come from Seata and JTA show the code that TestMoving runs.
// Each block is a diff between the two projects of the guide's example.
func TestMovingGuides(t *testing.T) {
	for _, guide := range []string{"from-jta", "from-seata"} {
		page, err := os.ReadFile(filepath.Join(Root(), "docs/guides", guide+".md"))
		must(t, err)
		blocks := regexp.MustCompile("(?s)```(\\w*)\n(.*?)```").FindAllStringSubmatch(string(page), -1)
		if len(blocks) == 0 {
			t.Errorf("%s shows no code", guide)
		}

		for project, otherSide := range map[string]byte{"before": '+', "after": '-'} {
			sources := textOfProject(t, filepath.Join(Root(), "docs/examples", guide, project))
			for _, block := range blocks {
				var code string
				for line := range strings.Lines(block[2]) {
					if line[0] != otherSide {
						code += strings.TrimSpace(line[1:]) + "\n"
					}
				}
				if block[1] != "diff" || !strings.Contains(sources, code) {
					t.Errorf("this code of %s is no diff, or is not in the project %s:\n%s", guide, project, code)
				}
			}
		}
	}
}

// textOfProject returns the sources of a Maven project, without indentation.
func textOfProject(t *testing.T, dir string) string {
	var all strings.Builder
	must(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() || strings.HasPrefix(path, filepath.Join(dir, "target")) {
			return err
		}
		text, err := os.ReadFile(path)
		for line := range strings.Lines(string(text)) {
			all.WriteString(strings.TrimSpace(line) + "\n")
		}
		return err
	}))
	return all.String()
}

// TestMoving runs the examples of those guides before and after the move, and the mistakes that the guides warn of.
func TestMoving(t *testing.T) {
	if !*all || !slices.Contains(languageNames(), "java") || !selected(Postgres) || !selected(MariaDB) {
		t.Skip("runs with -all, for Java, on PostgreSQL and MariaDB")
	}

	// The examples compile, so they do not run beside other tests.
	must(t, InstallJavaLibrary())
	t.Run("JTA", moveFromJTA)
	t.Run("Seata", moveFromSeata)
}

func moveFromJTA(t *testing.T) {
	s := newShop(t, Postgres)
	s.orders.Define(t, "CREATE TABLE orders (id uuid PRIMARY KEY, reference text UNIQUE)")
	s.stock.Define(t, "CREATE TABLE items (name text PRIMARY KEY, version int DEFAULT 0, quantity int CHECK (quantity >= 0))")

	t.Run("before", func(t *testing.T) {
		s.commitsAndRollsBack(t, s.start(t, buildExample(t, "from-jta/before")))
	})
	t.Run("after", func(t *testing.T) {
		s.commitsAndRollsBack(t, s.start(t, buildExample(t, "from-jta/after")))
	})

	t.Run("leftovers stop the start", func(t *testing.T) {
		jar := buildExample(t, "from-jta/before", addStarter)
		s.doesNotStart(t, jar, "AtomikosDataSourceBean belongs to JTA", "--concordat.data-sources.ordersPool.plain-pool=true",
			"--concordat.data-sources.stockPool.plain-pool=true")
		s.doesNotStart(t, jar, "the bean transactionManager belongs to JTA", "--concordat.data-sources.ordersPool.enabled=false",
			"--concordat.data-sources.stockPool.enabled=false")
	})

	// Without the guide's precautions, each of these would commit the order and leave the stock unchanged.
	const file, nested = "src/main/java/com/example/Shop.java", "stockTransaction.executeWithoutResult(status -> place(reference, items));"
	for name, mistake := range map[string]struct {
		edit
		logs string
	}{
		"a bare @Transactional": {
			edit{file, `@Transactional("ordersTransactions")`, "@Transactional"}, "expected single matching bean but found 2",
		},
		"no transaction in the second database": {
			edit{file, nested, "place(reference, items);"}, "propagation 'mandatory'",
		},
		"a rollback without an exception": {
			edit{file, nested, `stockTransaction.executeWithoutResult(status -> {
				place(reference, items);
				status.setRollbackOnly();
				io.github.concordattx.Concordat.setRollbackOnly("declined");
			});`}, "declined",
		},
	} {
		t.Run(name, func(t *testing.T) {
			app := s.start(t, buildExample(t, "from-jta/after", mistake.edit))
			s.reset(t)
			s.order(t, app, "first", "pen", http.StatusInternalServerError)
			s.has(t, untouched)
			awaitLog(t, app.Process, mistake.logs)
		})
	}
}

func moveFromSeata(t *testing.T) {
	s := newShop(t, MariaDB)
	const undoLog = `CREATE TABLE undo_log (branch_id bigint, xid varchar(128), context varchar(128), rollback_info longblob,
		log_status int, log_created datetime(6), log_modified datetime(6), PRIMARY KEY (xid, branch_id))`
	s.orders.Define(t, "CREATE TABLE orders (reference varchar(40) PRIMARY KEY)", undoLog)
	s.stock.Define(t, "CREATE TABLE items (name varchar(40) PRIMARY KEY, quantity int)", undoLog)
	s.env = append(s.env, "SEATA_SERVER="+startSeata(t))

	const asStock, asOrders = "--spring.profiles.active=stock", "--spring.profiles.active=orders"
	before := buildExample(t, "from-seata/before")
	after := buildExample(t, "from-seata/after")

	t.Run("all flows at once", func(t *testing.T) {
		oldStock, newStock := s.start(t, before, asStock), s.start(t, after, asStock)

		t.Run("before", func(t *testing.T) {
			s.commitsAndRollsBack(t, s.start(t, before, asOrders, "--stock.url="+oldStock.URL))
		})
		t.Run("after", func(t *testing.T) {
			s.commitsAndRollsBack(t, s.start(t, after, asOrders, "--stock.url="+newStock.URL))
		})

		t.Run("a service that has moved refuses a caller that has not", func(t *testing.T) {
			caller := s.start(t, before, asOrders, "--stock.url="+newStock.URL)
			s.reset(t)
			s.order(t, caller, "first", "pen", http.StatusInternalServerError)
			awaitLog(t, caller.Process, "HttpClientErrorException$BadRequest")
			s.has(t, untouched)
		})
		t.Run("a service that has not moved commits alone", func(t *testing.T) {
			caller := s.start(t, after, asOrders, "--stock.url="+oldStock.URL)
			s.reset(t)
			s.order(t, caller, "first", "pen", http.StatusInternalServerError)
			awaitLog(t, caller.Process, "ConcordatException$MissingReceipt")
			s.has(t, "[] [ink 1 pen 1]")
		})
	})

	t.Run("one flow at a time", func(t *testing.T) {
		globalLock := edit{"src/main/java/com/example/Stock.java", "@Transactional", "@Transactional @io.seata.spring.annotation.GlobalLock"}
		stock := s.start(t, buildExample(t, "from-seata/before", addStarter, globalLock), asStock,
			"--concordat.routes[0].paths=/stock/*/take", "--concordat.routes[0].incoming=accept", "--concordat.service.isolation=read-committed")
		moved := s.start(t, after, asOrders, "--stock.url="+stock.URL)

		// When Seata's flow asks for the item "race", the moved flow orders a pen, and then Seata's fails.
		gateway := httptest.NewServer(Handler(func(request *Message) *Message {
			if strings.Contains(request.Path, "race") {
				_, _ = Send(t.Context(), PlainClient, moved.URL, &Message{Method: "POST", Path: "/orders?reference=moved&items=pen"})
				return &Message{Status: http.StatusConflict}
			}
			response, _ := Send(t.Context(), PlainClient, stock.URL, request)
			return response
		}))
		defer gateway.Close()
		unmoved := s.start(t, before, asOrders, "--stock.url="+gateway.URL)

		s.commitsAndRollsBack(t, unmoved)
		s.commitsAndRollsBack(t, moved)

		s.reset(t)
		s.order(t, unmoved, "first", "pen,race", http.StatusInternalServerError)
		awaitLog(t, stock.Process, "LockConflictException") // Tomcat logs only the root cause
		s.has(t, untouched)
	})

	t.Run("WebFlux stops the start, and the advice works", func(t *testing.T) {
		jar := buildExample(t, "from-seata/after", edit{"pom.xml", "<dependencies>", `<dependencies><dependency>
			<groupId>org.springframework.boot</groupId><artifactId>spring-boot-starter-webflux</artifactId></dependency>`})
		s.doesNotStart(t, jar, "a WebFlux server cannot take part", asStock, "--spring.main.web-application-type=reactive")

		stock := s.start(t, jar, asStock, "--spring.main.web-application-type=servlet")
		s.commitsAndRollsBack(t, s.start(t, after, asOrders, "--stock.url="+stock.URL))
	})
}

// shop is what both examples need: a database for orders, one for the stock, and a cluster.
type shop struct {
	orders, stock *Database
	env           []string
}

func newShop(t *testing.T, engine Engine) *shop {
	server := StartServer(t, engine)
	s := &shop{orders: server.NewDatabase(t, "orders"), stock: server.NewDatabase(t, "stock")}
	system := Start(t, localcluster.Config{Nodes: 1}, s.orders, s.stock)

	url := func(d *Database) string {
		p := d.Pool(0)
		driver := map[Engine]string{Postgres: "postgresql", MariaDB: "mariadb"}[engine]
		return fmt.Sprintf("jdbc:%s://%s:%d/%s?user=%s&password=%s", driver, p.Host, p.Port, p.Database, p.User, p.Password)
	}
	s.env = []string{
		"ORDERS_DATABASE=" + url(s.orders), "STOCK_DATABASE=" + url(s.stock),
		"CONCORDAT_HTTP_NODES=" + strings.Join(system.URLs(), ","), "CONCORDAT_CREDENTIALS=" + system.ClientFile, KeysSetting,
	}
	return s
}

// untouched is what the shop has after reset.
const untouched = "[] [ink 1 pen 2]"

func (s *shop) reset(t *testing.T) {
	s.orders.Do(t, "DELETE FROM orders")
	s.stock.Do(t, "DELETE FROM items")
	s.stock.Do(t, "INSERT INTO items (name, quantity) VALUES ('ink', 1), ('pen', 2)")
}

// has waits until the shop has these orders and this stock, and nothing is prepared. Seata may undo after its response.
func (s *shop) has(t *testing.T, want string) {
	t.Helper()
	var last string
	eventually.True(t, "the shop has "+want, func() bool {
		got := fmt.Sprint(s.orders.Column(t, "SELECT reference FROM orders ORDER BY reference"),
			s.stock.Column(t, "SELECT concat(name, ' ', quantity) FROM items ORDER BY name"))
		if got != want && got != last {
			t.Log("the shop has", got)
		}
		last = got
		return got == want && len(s.stock.Prepared(t)) == 0
	})
}

func (s *shop) order(t *testing.T, app *App, reference, items string, status int) {
	t.Helper()
	response, err := Send(t.Context(), PlainClient, app.URL, &Message{Method: "POST", Path: "/orders?reference=" + reference + "&items=" + items})
	must(t, err)
	if response.Status != status {
		t.Fatalf("the order %s of %s: want status %d, got %v", reference, items, status, response)
	}
}

func (s *shop) commitsAndRollsBack(t *testing.T, app *App) {
	const afterFirst = "[first] [ink 0 pen 1]"
	s.reset(t)
	s.order(t, app, "first", "pen,ink", http.StatusOK)
	s.has(t, afterFirst)

	// The stock gives a pen, and then the order's reference is a duplicate.
	s.order(t, app, "first", "pen", http.StatusInternalServerError)
	s.has(t, afterFirst)

	// The stock gives a pen, and then has no ink.
	s.order(t, app, "second", "pen,ink", http.StatusInternalServerError)
	s.has(t, afterFirst)

	s.order(t, app, "second", "pen", http.StatusOK)
	s.has(t, "[first second] [ink 0 pen 0]")
}

// edit replaces the first occurrence of a text in a file of an example.
type edit struct{ file, old, new string }

var addStarter = edit{"pom.xml", "<dependencies>", `<dependencies><dependency><groupId>io.github.concordat-tx</groupId>
	<artifactId>concordat-spring-boot-starter</artifactId><version>0.1.0</version></dependency>`}

// buildExample builds a copy of a project in docs/examples, and returns its jar.
func buildExample(t *testing.T, project string, edits ...edit) string {
	dir := t.TempDir()
	must(t, os.CopyFS(dir, os.DirFS(filepath.Join(Root(), "docs/examples", project))))
	for _, e := range edits {
		text, err := os.ReadFile(filepath.Join(dir, e.file))
		must(t, err)
		if !strings.Contains(string(text), e.old) {
			t.Fatalf("%s of %s does not contain %q", e.file, project, e.old)
		}
		must(t, os.WriteFile(filepath.Join(dir, e.file), []byte(strings.Replace(string(text), e.old, e.new, 1)), 0o600))
	}

	must(t, Maven(dir, "package", "-Dmaven.test.skip"))
	return filepath.Join(dir, "target/shop-1.jar")
}

// launch starts a JVM. Atomikos and Seata write into the working and the home directory, so it gets new ones.
func launch(t *testing.T, name string, env []string, args ...string) *localcluster.Process {
	// A failed test prints only the end of a log, and one whole stack trace would push its exception's message out of that.
	const shortTraces = "-Dlogging.exception-conversion-word=%ex{3}"

	dir := t.TempDir()
	command := slices.Concat([]string{"sh", "-c", `cd "$0" && exec java "$@"`, dir, "-Duser.home=" + dir, shortTraces}, QuickJVM, args)
	p := NewProcess(t, name, command, env, false)
	must(t, p.Start())
	return p
}

func awaitLog(t *testing.T, p *localcluster.Process, text string) {
	t.Helper()
	eventually.Within(t, 3*cluster.Patience, p.Name+" logs "+text, func() bool {
		must(t, p.Crashed())
		return strings.Contains(p.Tail(1<<20), text)
	})
}

func (s *shop) start(t *testing.T, jar string, args ...string) *App {
	port := FreePort(t)
	p := launch(t, "example", s.env, append([]string{"-jar", jar, fmt.Sprint("--server.port=", port)}, args...)...)
	awaitLog(t, p, "Started Application")
	return &App{Process: p, URL: fmt.Sprint("http://127.0.0.1:", port)}
}

func (s *shop) doesNotStart(t *testing.T, jar, reason string, args ...string) {
	t.Helper()
	command := slices.Concat(s.env, []string{"timeout", fmt.Sprint(3 * cluster.Patience.Seconds()), "java"}, QuickJVM, []string{"-jar", jar, "--server.port=0"}, args)
	if err := Command(t.TempDir(), "env", command...); err == nil || !strings.Contains(err.Error(), reason) || strings.Contains(err.Error(), "Started Application") {
		t.Errorf("want a start that fails with %q, got %v", reason, err)
	}
}

// startSeata runs Seata's server until the test ends, and returns its address.
func startSeata(t *testing.T) string {
	dir := t.TempDir()
	must(t, os.CopyFS(dir, os.DirFS(filepath.Join(Root(), "test/sdk/apps/seata"))))
	must(t, Maven(dir, "dependency:copy-dependencies"))

	// The server accepts --port too, but then listens on another port.
	port := fmt.Sprint(FreePort(t))
	p := launch(t, "seata", nil, "--add-opens=java.base/java.net=ALL-UNNAMED", "-Djava.net.preferIPv4Stack=true",
		"-Dserver.port=0", "-cp", dir+"/target/dependency/*", dir+"/SeataOnLoopback.java", "--host", "127.0.0.1", "-p", port)
	awaitLog(t, p, "service listen port: "+port)
	return "127.0.0.1:" + port
}
