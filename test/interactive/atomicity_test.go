package interactive

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib" // the driver "pgx"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/cluster"
	"github.com/concordat-tx/concordat/test/mutants"
	"github.com/concordat-tx/concordat/test/overlay"
	"github.com/concordat-tx/concordat/test/seed"
)

const (
	clients     = 8
	deadline    = 5 * time.Second // of a transaction
	idleTimeout = time.Second
	violation   = "not all or nothing"
)

var services = []string{pg, maria, embedded}

// testbed is a cluster, three services behind the faulty proxy, and what their callers were told.
type testbed struct {
	*cluster.Cluster
	*caller
	proxy     *proxy
	databases map[string]*sql.DB
	victims   map[string]func() // each kills a process and restarts it
	outcomes  tally
	committed tally // increments, by SERVICE/KEY
}

// TestAllOrNothing runs random trees of calls while the proxy injects faults and processes are killed. In the end
// the stores must have exactly the increments that were confirmed in acknowledged commits, each once.
func TestAllOrNothing(t *testing.T) {
	if *duration == 0 {
		t.Skip("needs -duration; see make interactive")
	}
	b := newTestbed(t)
	load, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()
	for range clients {
		running.Go(func() {
			for load.Err() == nil {
				b.transact()
			}
		})
	}
	killed, names := map[string]int{}, slices.Sorted(maps.Keys(b.victims))
	for i, start := 0, time.Now(); time.Since(start) < *duration || i < len(names) || len(b.proxy.injected.snapshot()) < len(faults); i++ {
		b.awaitCommits()
		if name := names[i%len(names)]; *kills {
			b.victims[name]()
			killed[name]++
		}
	}
	b.awaitCommits()
	stop()
	running.Wait()
	b.proxy.late.Wait()
	t.Logf("transactions: %v\nkills: %v\nfaults: %v", b.outcomes.snapshot(), killed, b.proxy.injected.snapshot())
	b.audit()
}

func newTestbed(t *testing.T) *testbed {
	postgres, mariaDB := cluster.Databases(t)
	b := &testbed{Cluster: cluster.Start(t, local.Config{}), databases: map[string]*sql.DB{}}
	database, err := postgres.NewDatabase(t.Context())
	must(t, err)
	data := map[string]string{pg: postgres.DSN(database, database), embedded: t.TempDir()}
	data[maria], err = mariaDB.Create(t.Context())
	must(t, err)
	direct := map[string]string{pg: data[pg], maria: mariaDB.DSN("root", mariaDB.Password(), path.Base(data[maria]))} // audit needs PROCESS
	for name, driver := range map[string]string{pg: "pgx", maria: "mysql"} {
		db, err := sql.Open(driver, direct[name])
		must(t, err)
		t.Cleanup(func() { _ = db.Close() })
		db.SetMaxIdleConns(0) // a kill would break them
		_, err = db.Exec("CREATE TABLE counter (name VARCHAR(100) PRIMARY KEY, n INT NOT NULL)")
		must(t, err)
		b.databases[name] = db
	}
	b.proxy = &proxy{backends: map[string][]string{}, transports: map[int]*http.Transport{1: {MaxIdleConnsPerHost: 32}, 2: {Protocols: protocols(false)}}}
	server := httptest.NewUnstartedServer(b.proxy)
	server.Config.Protocols = protocols(true)
	t.Cleanup(server.Close)
	b.caller, err = newCaller(server.Listener.Addr().String())
	must(t, err)
	t.Cleanup(func() { _ = b.grpc.Close() })
	restart := func(p *local.Process) { b.Kill(p); pause(); b.Restart(p) }
	b.victims = map[string]func(){
		"leader":          func() { restart(b.MustLead().Process) },
		"postgres server": func() { must(t, errors.Join(postgres.Kill(), postgres.Restart(t.Context()))) },
		"mariadb server":  func() { must(t, errors.Join(mariaDB.Kill(), mariaDB.Restart(t.Context()))) },
	}
	network := cluster.Network(t)
	for i, name := range []string{pg, pg, maria, maria, embedded} {
		ip := network + strconv.Itoa(i+1)
		p := cluster.Run(t, fmt.Sprint(name, "-", i+1), os.Args[0], append([]string{serviceRole, name, data[name], ip, b.grpc.Target()}, b.Addresses()...))
		listens := func() { // a service exits if its database is down at its start
			cluster.Eventually(t, cluster.Patience, p.Name+" listens", func() bool {
				conn, err := net.Dial("tcp", ip+":7300")
				return err == nil && conn.Close() == nil
			})
		}
		listens()
		b.proxy.backends[name] = append(b.proxy.backends[name], ip+callPort)
		b.victims[p.Name] = func() { restart(p); listens() }
	}
	server.Start()
	b.Reachable(len(services))
	return b
}

// awaitCommits waits until every service has taken part in 25 more commits.
func (b *testbed) awaitCommits() {
	before := b.outcomes.snapshot()
	for _, name := range services {
		at := "committed at " + name
		cluster.Eventually(b.T, cluster.Patience, "transactions are "+at, func() bool { return b.outcomes.snapshot()[at] >= before[at]+25 })
	}
}

// randomCalls returns n calls. Most have a key of their own below prefix; some contend for a few shared keys.
func randomCalls(prefix string, n int) []call {
	calls := make([]call, n)
	for i := range calls {
		c := call{counter: counter{pick(services), fmt.Sprint(prefix, ".", i)}, GRPC: seed.Rand.IntN(2) == 0, FailInDo: seed.Rand.IntN(30) == 0, FailLast: seed.Rand.IntN(30) == 0, Optional: seed.Rand.IntN(2) == 0}
		if seed.Rand.IntN(3) == 0 {
			c.Nested = randomCalls(c.Key, 1)
		}
		if seed.Rand.IntN(20) == 0 {
			c.Key = fmt.Sprint("shared-", seed.Rand.IntN(4))
		}
		calls[i] = c
	}
	return calls
}

// transact runs one transaction and records its outcome.
func (b *testbed) transact() {
	limit, id := deadline, ""
	switch seed.Rand.IntN(10) {
	case 0:
		limit = time.Duration(seed.Rand.IntN(100_000)) * time.Microsecond // may end during a call or the commit
	case 1, 2:
		id = fmt.Sprint("chosen-", seed.Rand.Uint64())
	}
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	var confirmed []counter
	err := b.Client.Transaction(ctx, func(ctx context.Context) (err error) {
		b.outcomes.add("runs")
		s := interactive.FromContext(ctx)
		confirmed, err = b.callAll(ctx, randomCalls(s.ID+"/"+s.Run[:8], 2+seed.Rand.IntN(2)))
		return err
	}, client.WithIdleTimeout(idleTimeout), client.WithID(id))
	if unknown, ok := errors.AsType[*rpc.UnknownOutcome](err); ok {
		b.outcomes.add("unknown at first")
		if err = b.Client.ForceOutcome(cluster.Within(b.T, cluster.Patience), unknown); errors.As(err, &unknown) {
			b.T.Error(err)
		}
	}
	switch abort, aborted := errors.AsType[*client.AbortError](err); {
	case aborted:
		b.outcomes.add(string(abort.Reason))
	case err != nil:
		b.outcomes.add("rolled back")
		<-time.After(10 * time.Millisecond) // a service may be down
	default:
		b.outcomes.add("committed")
		at := map[string]bool{}
		for _, c := range confirmed {
			b.committed.add(c.Service + "/" + c.Key)
			at[c.Service] = true
		}
		for name := range at {
			b.outcomes.add("committed at " + name)
		}
	}
}

// audit waits until the stores themselves show no open or prepared transaction, and then compares all counters.
func (b *testbed) audit() {
	for query, name := range map[string]string{
		"SELECT 1 FROM pg_locks WHERE relation = 'counter'::regclass UNION SELECT 1 FROM pg_prepared_xacts": pg,
		"SELECT 1 FROM information_schema.innodb_trx WHERE trx_rows_modified > 0":                           maria,
		"XA RECOVER": maria,
	} {
		cluster.Eventually(b.T, cluster.Patience, "no rows: "+query, func() bool {
			<-time.After(150 * time.Millisecond) // MariaDB refreshes innodb_trx only after 100 ms without a read
			rows, err := b.databases[name].Query(query)
			must(b.T, err)
			defer rows.Close()
			return !rows.Next()
		})
	}
	cluster.Eventually(b.T, cluster.Patience, "the embedded store has no locks", func() bool { return locks(b.Cluster, embedded) == 0 })
	list, err := b.Client.List(b.T.Context(), &pb.ListRequest{NeedsOperator: true})
	if err != nil || len(list.GetTransactions()) > 0 {
		b.T.Errorf("heuristic outcomes: %v, %v", list, err)
	}
	got, want := b.counters(), b.committed.snapshot()
	all := maps.Clone(got)
	maps.Copy(all, want)
	var wrong []string
	for key := range all {
		if got[key] != want[key] {
			wrong = append(wrong, fmt.Sprintf("%s is %d, want %d", key, got[key], want[key]))
		}
	}
	if len(wrong) > 0 {
		b.T.Fatalf("%s: %d of %d counters differ:\n%s", violation, len(wrong), len(all), strings.Join(wrong[:min(len(wrong), 20)], "\n"))
	}
	b.T.Logf("all %d counters are exact", len(all))
}

// counters reads all counters, by SERVICE/KEY.
func (b *testbed) counters() map[string]int {
	found := map[string]int{}
	for key, value := range b.Scan(embedded, "") {
		n, err := strconv.Atoi(value)
		must(b.T, err)
		found[embedded+"/"+key] = n
	}
	for name, db := range b.databases {
		rows, err := db.Query("SELECT name, n FROM counter")
		must(b.T, err)
		for rows.Next() {
			key, n := "", 0
			must(b.T, rows.Scan(&key, &n))
			found[name+"/"+key] = n
		}
		must(b.T, rows.Err())
	}
	return found
}

// bugs leave too much work in a commit (H1) or too little (H3).
var bugs = map[string]overlay.Edit{
	"any-receipt": overlay.Before("participant/openbranch.go", "session := o.remove(b, how)", `if mutants.On("any-receipt") && !b.running { how = endSubmitted }`),
	"no-receipt":  overlay.Before("rpc/interactive/scope.go", "report, err := ParseReport(", `if mutants.On("no-receipt") { values = append(values, "none") }`),
}

// TestSeededBugs checks that TestAllOrNothing fails with each bug. Without -prove it checks that the edits apply.
func TestSeededBugs(t *testing.T) {
	dir := t.TempDir()
	patched, err := overlay.Write("../..", dir, "github.com/concordat-tx/concordat/test/mutants", slices.Collect(maps.Values(bugs)))
	if must(t, err); !*prove {
		return
	}
	binary := filepath.Join(dir, "seeded")
	if out, err := exec.Command("go", "test", "-c", "-vet=off", "-overlay", patched, "-o", binary).CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	for name := range bugs {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var out, found []byte
			for try := 0; found == nil && try < 5; try++ { // the faults are random, so one run may miss the bug
				cmd := exec.Command(binary, "-test.run=TestAllOrNothing", "-duration=10s", "-kills=false")
				cmd.Env = append(os.Environ(), mutants.Variable+"="+name)
				out, _ = cmd.CombinedOutput()
				found = regexp.MustCompile(violation + ".*\n.*").Find(out)
			}
			if found == nil {
				t.Fatalf("the bug was not found:\n%s", out)
			}
			t.Logf("%s", found)
		})
	}
}
