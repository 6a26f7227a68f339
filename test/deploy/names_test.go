package deploy

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/internal/retry"
	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// A monitored cluster has three nodes, a real Prometheus with our rules, and an application with two transactions.
type monitored struct {
	*cluster.Cluster
	prometheus string // its URL
	// trouble is what the payment service does with 40 % of the checkouts.
	trouble atomic.Pointer[http.HandlerFunc]
}

func startMonitored(t *testing.T) *monitored {
	must(t, skip.NeedsProgram("prometheus", "prometheus"))
	postgres, err := dbserver.StartPostgres(nil)
	must(t, err)
	t.Cleanup(func() { _ = postgres.Close() })
	name, err := postgres.NewDatabase(t.Context())
	must(t, err)
	dsn := postgres.DSN(name, name)

	m := &monitored{Cluster: cluster.Start(t, localcluster.Config{ServerArgs: []string{"--alert-after", "5s"}})}
	cluster.Run(t, "orders", cluster.Program("concordat"),
		[]string{"agent", "postgres", "--name", "orders", "--listen", newHosts(t).ip("orders") + ":7301", "--nodes", strings.Join(m.Addresses(), ",")}, "CONCORDAT_DSN="+dsn)
	m.Reachable(1)

	credentials := filepath.Join(string(certs.Directory()), "operator-admin.pem")
	m.startPrometheus(t, credentials)
	m.startApplication(t, credentials, dsn)
	return m
}

func (m *monitored) startPrometheus(t *testing.T, credentials string) {
	rules, err := filepath.Abs("deploy/prometheus/rules.yml")
	must(t, err)
	config := fmt.Sprintf(`
global: {scrape_interval: 1s, evaluation_interval: 1s}
rule_files: [%q]
scrape_configs:
  - job_name: concordat-node
    scheme: https
    tls_config: {ca_file: %q, cert_file: %q, key_file: %[3]q}
    static_configs:
`, rules, certs.Directory().CAFile(), credentials)
	for _, n := range m.Nodes {
		config += fmt.Sprintf("      - {targets: [%q], labels: {cluster: test, node: %s}}\n", n.HTTP, n.ID)
	}
	file := filepath.Join(m.Dir, "prometheus.yml")
	must(t, os.WriteFile(file, []byte(config), 0o600))

	address := newHosts(t).ip("prometheus") + ":9090"
	cluster.Run(t, "prometheus", "prometheus", []string{"--config.file", file, "--storage.tsdb.path", filepath.Join(m.Dir, "tsdb"), "--web.listen-address", address})
	m.prometheus = "http://" + address
}

// startApplication runs "checkout", which calls a payment service, and "refund", which does not.
func (m *monitored) startApplication(t *testing.T, credentials, dsn string) {
	db := open(t, "pgx", dsn)
	execute(t, db, "CREATE TABLE orders (id serial PRIMARY KEY)")
	db = concordat.WrapDB(db)

	service, err := concordat.NewService(concordat.ServiceConfig{Name: "payments", Default: concordat.Route{Incoming: concordat.Require}})
	must(t, err)
	var calls atomic.Int64
	payments := httptest.NewServer(service.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if trouble := m.trouble.Load(); trouble != nil && calls.Add(1)%5 < 2 {
			(*trouble)(w, r)
		}
	})))
	t.Cleanup(payments.Close)

	var nodes []string
	for _, n := range m.Nodes {
		nodes = append(nodes, "https://"+n.HTTP)
	}
	client, err := concordat.NewClient(concordat.Config{Nodes: nodes, Credentials: credentials})
	must(t, err)
	t.Cleanup(func() { client.Close() })

	caller := &http.Client{Transport: concordat.Transport(http.DefaultTransport)}
	refund := func(ctx context.Context) error {
		_, err := db.ExecContext(ctx, "INSERT INTO orders DEFAULT VALUES")
		return err
	}
	checkout := func(ctx context.Context) error {
		req, _ := http.NewRequestWithContext(ctx, http.MethodPost, payments.URL, nil) // the URL is valid
		resp, err := caller.Do(req)
		if err != nil {
			return err
		}
		if resp.Body.Close(); resp.StatusCode != http.StatusOK {
			return errors.New(resp.Status)
		}
		return refund(ctx)
	}

	var load sync.WaitGroup
	t.Cleanup(load.Wait)
	for name, work := range map[string]func(context.Context) error{"checkout": checkout, "refund": refund} {
		load.Go(func() {
			for range time.Tick(100 * time.Millisecond) {
				if _, _ = client.Transaction(t.Context(), work, concordat.WithName(name)); t.Context().Err() != nil {
					return
				}
			}
		})
	}
}

// query returns the value of each series in the result of an expression, by its label "name".
func (m *monitored) query(expr string) map[string]float64 {
	var body struct {
		Data struct {
			Result []struct {
				Metric struct{ Name string }
				Value  [2]any
			}
		}
	}
	resp, err := http.Get(m.prometheus + "/api/v1/query?query=" + url.QueryEscape(expr))
	if err != nil {
		return nil // it is still starting
	}
	defer resp.Body.Close()
	_ = json.NewDecoder(resp.Body).Decode(&body) // the same

	values := map[string]float64{}
	for _, series := range body.Data.Result {
		values[series.Metric.Name], _ = strconv.ParseFloat(fmt.Sprint(series.Value[1]), 64)
	}
	return values
}

// panel evaluates the last query of one of the dashboard's panels.
func (m *monitored) panel(t *testing.T, title string) map[string]float64 {
	variables := strings.NewReplacer("$__rate_interval", "15s", "$cluster", ".*", "$caller", ".*", "$name", ".*")
	for _, p := range readDashboard(t).Panels {
		if p.Title == title {
			return m.query(variables.Replace(p.Targets[len(p.Targets)-1].Expr))
		}
	}
	t.Fatalf("the dashboard has no panel %q", title)
	return nil
}

func TestMonitoringNamesAFailingTransaction(t *testing.T) {
	t.Parallel()
	m := startMonitored(t)
	makeTrouble := func(f http.HandlerFunc) { m.trouble.Store(&f) }
	answer := func(status int) { makeTrouble(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(status) }) }
	await := func(what string, holds func() bool) { t.Helper(); eventually.Within(t, 4*time.Minute, what, holds) }
	prints := func(command, pattern string) bool {
		out, _ := tryShell(t, m.Dir, "concordat "+command+" --credentials "+string(certs.Directory())+" --nodes "+strings.Join(m.Addresses(), ","))
		return regexp.MustCompile(pattern).MatchString(out)
	}
	const warning = `ALERTS{alertname="concordat_failing_transactions", alertstate="firing"}`

	// Declined payments raise nothing, for much longer than faults would need.
	answer(http.StatusPaymentRequired)
	await("60 payments are declined", func() bool { return m.query(`concordat_app_transactions_total{result="rollback"}`)["checkout"] >= 60 })
	if len(m.query(warning)) > 0 || m.panel(t, "Share of faults")["checkout"] != 0 || prints("doctor", "checkout") {
		t.Fatal("declined payments count as faults")
	}

	// Every tool names the checkout and its service, and only them.
	identifiesCheckout := func() bool {
		firing, shares := m.query(warning), m.panel(t, "Share of faults")
		return len(firing) == 1 && firing["checkout"] == 1 && math.Abs(shares["checkout"]-0.4) < 0.05 && shares["refund"] == 0 &&
			m.query(`sum by (name) (concordat_app_transactions_total{cause="UNAVAILABLE", dependency="payments"})`)["checkout"] > 0 &&
			prints("tx stats", `checkout .*%! .* UNAVAILABLE at payments\nrefund .*% `) && prints("doctor", `ADVICE .*"checkout" of operator/admin`)
	}
	answer(http.StatusServiceUnavailable)
	await("the checkout is identified", identifiesCheckout)

	m.Kill(m.MustLead().Process)
	await("the next leader identifies it too", func() bool {
		if m.query(warning)["checkout"] != 1 {
			t.Fatal("the warning has resolved during the failover")
		}
		return identifiesCheckout()
	})
	if len(m.query(`ALERTS{alertname="concordat_outage"}`)) > 0 {
		t.Error("a partial outage is critical")
	}

	// The service recovers, but is slow.
	const delay = 400 * time.Millisecond
	makeTrouble(func(_ http.ResponseWriter, r *http.Request) { _ = retry.Sleep(r.Context(), delay) })
	await("the latency panel shows the slow service", func() bool {
		p99 := m.panel(t, "Latency, p50 and p99")
		return p99["checkout"] > delay.Seconds() && p99["refund"] < delay.Seconds()
	})

	m.trouble.Store(nil)
	await("the warning resolves", func() bool {
		return len(m.query(warning)) == 0 && m.query("up") != nil && !prints("doctor", "checkout")
	})
}
