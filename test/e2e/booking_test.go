package e2e

import (
	"database/sql"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

const (
	clients, price = 3, 120
	// Initial balances: the rich passenger never runs out of money, the poor one can pay for one flight.
	rich, poor = 1_000_000, price
)

// bookings runs the programs of docs/examples/booking and records what book reports.
type bookings struct {
	t               *testing.T
	dev             *dev
	seats, payments *sql.DB
	services        []string // the flags that tell book the addresses of the services
	next            atomic.Int64

	mu       sync.Mutex // guards all below
	booked   []string
	refusals string
}

// Clients book while each service and dev are killed. Every booking must be in all three stores or in none, as its
// client was told.
func TestBookings(t *testing.T) {
	t.Parallel()
	postgres, mariaDB := cluster.Databases(t)
	name, err := postgres.NewDatabase(t.Context())
	must(t, err)
	seats := postgres.DSN(name, name)
	payments, err := mariaDB.Create(t.Context())
	must(t, err)
	b := &bookings{t: t, seats: openStore(t, "seats", "pgx", seats), payments: openStore(t, "payments", "mysql", payments+"?multiStatements=true")}
	execute(t, b.seats, "INSERT INTO seats SELECT 'LH1', n::text FROM generate_series(1, 4000) n; INSERT INTO seats VALUES ('LH2', '1')")
	execute(t, b.payments, fmt.Sprintf("INSERT INTO account VALUES ('rich', %d), ('poor', %d)", rich, poor))
	b.dev = startDev(t, t.TempDir(), "--postgres", "seats="+seats, "--mysql", "payments="+payments, "--kv", "profiles")
	victims := []*localcluster.Process{b.service("seats", "SEATS_DSN="+seats), b.service("payments", "PAYMENTS_DSN="+payments), b.dev.Process}
	b.checkRollback()

	load := startLoad(t, clients, func(int) { b.book(b.next.Add(1)) })
	for _, p := range victims {
		b.awaitProgress("before the kill of " + p.Name)
		must(t, p.Kill())
		must(t, p.Start())
	}
	b.awaitProgress("at the end")
	eventually.True(t, "a full flight and an empty account are reported", func() bool {
		b.mu.Lock()
		defer b.mu.Unlock()
		return strings.Contains(b.refusals, "flight LH2 has no free seat") && strings.Contains(b.refusals, "poor has 0 but needs 120")
	})
	load.stop()
	b.audit()
}

func openDatabase(t *testing.T, driver, dsn string) *sql.DB {
	t.Helper()
	db, err := sql.Open(driver, dsn)
	must(t, err)
	t.Cleanup(func() { _ = db.Close() })
	return db
}

// openStore connects to a service's database and applies its schema.sql.
func openStore(t *testing.T, service, driver, dsn string) *sql.DB {
	t.Helper()
	db := openDatabase(t, driver, dsn)
	execute(t, db, string(readFile(t, filepath.Join(root, "docs/examples/booking", service, "schema.sql"))))
	return db
}

func execute(t testing.TB, db *sql.DB, statement string) {
	t.Helper()
	if _, err := db.ExecContext(cluster.Within(t, cluster.Patience), statement); err != nil {
		t.Fatalf("%s: %v", statement, err)
	}
}

// queryValue returns the single value that a query selects.
func queryValue(t testing.TB, db *sql.DB, query string) (value string) {
	t.Helper()
	if err := db.QueryRowContext(cluster.Within(t, cluster.Patience), query).Scan(&value); err != nil {
		t.Fatalf("%s: %v", query, err)
	}
	return value
}

// service starts one of the example's services.
func (b *bookings) service(name, env string) *localcluster.Process {
	b.t.Helper()
	address := cluster.Network(b.t) + "1:7501"
	b.services = append(b.services, "-"+name, "http://"+address)
	// The services do not call localcluster.ExitWithParent, so setpriv kills them when the test exits.
	return cluster.Run(b.t, name, "setpriv", []string{"--pdeathsig", "KILL", cluster.Program(name), "-listen", address},
		env, "CONCORDAT_SIGNING_KEYS="+b.dev.Env["CONCORDAT_SIGNING_KEYS"])
}

// book makes one booking, and repeats the command while the outcome is unknown.
func (b *bookings) book(n int64) {
	id := fmt.Sprintf("b-%d", n)
	passenger := "rich"
	flight := "LH1"
	switch n % 5 {
	case 1:
		passenger = "poor"
	case 2:
		flight = "LH2"
	}
	cmd := exec.CommandContext(b.t.Context(), cluster.Program("book"), append([]string{"-id", id, "-flight", flight, "-passenger", passenger}, b.services...)...)
	cmd.Env = append(os.Environ(), b.dev.variables()...)
	out, err := cmd.CombinedOutput()
	status := cmd.ProcessState.ExitCode()
	if status == 4 {
		b.book(n)
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	switch status {
	case 0:
		b.booked = append(b.booked, id)
	case 1:
		b.refusals += string(out)
	default:
		b.t.Errorf("book %s: %v: %s", id, err, out)
	}
}

// awaitProgress waits for five more bookings.
func (b *bookings) awaitProgress(when string) {
	b.t.Helper()
	count := func() int {
		b.mu.Lock()
		defer b.mu.Unlock()
		return len(b.booked)
	}
	before := count()
	eventually.True(b.t, "flights are booked, "+when, func() bool { return count() >= before+5 })
}

// audit waits until no branch is prepared. It then compares the three stores with what the clients were told, and
// checks that the total of all accounts is unchanged.
func (b *bookings) audit() {
	b.t.Helper()
	b.dev.awaitFinished()
	eventually.True(b.t, "nothing is prepared", func() bool { return !strings.Contains(b.dev.operate("participants", "prepared", "-o", "json"), "OURS") })
	var profiles []string
	for line := range strings.Lines(b.dev.operate("kv", "get", "profiles", "rich/bookings", "poor/bookings", "-o", "jsonl")) {
		var item struct{ Value []string }
		must(b.t, json.Unmarshal([]byte(line), &item))
		profiles = append(profiles, item.Value...)
	}
	slices.Sort(profiles)
	slices.Sort(b.booked)
	want := strings.Join(b.booked, ",")
	for store, found := range map[string]string{
		"seats":    queryValue(b.t, b.seats, `SELECT string_agg(CASE WHEN paid THEN booking ELSE 'unpaid' END, ',' ORDER BY booking COLLATE "C") FROM seats WHERE passenger IS NOT NULL`),
		"payments": queryValue(b.t, b.payments, "SELECT GROUP_CONCAT(booking ORDER BY booking) FROM payment"),
		"profiles": strings.Join(profiles, ","),
	} {
		if found != want {
			b.t.Errorf("%s has bookings %s, want %s", store, found, want)
		}
	}
	money := queryValue(b.t, b.payments, "SELECT CONCAT(SUM(balance), ' ', SUM(IF(name = 'airline', balance, 0))) FROM account")
	if want := fmt.Sprint(rich+poor, price*len(b.booked)); money != want {
		b.t.Errorf("total and airline balance = %s, want %s", money, want)
	}
}
