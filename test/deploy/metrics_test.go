package deploy

import (
	"crypto/tls"
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// metric describes a scraped metric family.
type metric struct {
	kind, help string
	labels     map[string]set // values by label name, including target labels
	own        set            // labels set by the binary
	roles      set            // node, participant or both
	series     int            // maximum in one process
	incomplete bool           // a histogram without native or classic buckets
}

// catalog is every metric that was scraped, by name.
type catalog map[string]*metric

func (c catalog) family(name, kind, help string) *metric {
	if c[name] == nil {
		c[name] = &metric{kind: kind, help: help, labels: map[string]set{}, own: set{}, roles: set{}}
	}
	return c[name]
}

func (m *metric) addLabels(labels map[string]string) {
	for name, value := range labels {
		if m.labels[name] == nil {
			m.labels[name] = set{}
		}
		m.labels[name][value] = true
	}
}

// add records a metric family scraped from a process with the given role and target labels.
func (c catalog) add(f *dto.MetricFamily, role string, target map[string]string) {
	m := c.family(f.GetName(), strings.ToLower(f.GetType().String()), f.GetHelp())
	m.roles[role] = true
	m.series = max(m.series, len(f.GetMetric()))
	m.addLabels(target)
	for _, s := range f.GetMetric() {
		for _, l := range s.GetLabel() {
			m.own[l.GetName()] = true
			m.addLabels(map[string]string{l.GetName(): l.GetValue()})
		}
		h := s.GetHistogram()
		m.incomplete = m.incomplete || h != nil && (h.Schema == nil || h.ZeroThreshold == nil || len(h.GetBucket()) == 0)
	}
}

// concordatNames returns the sorted metric names that start with concordat_.
func (c catalog) concordatNames() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(c)), func(name string) bool { return !strings.HasPrefix(name, "concordat_") })
}

// contract lists the metrics that users' dashboards and alerts rely on, with type and labels. Entries may be
// added but never changed.
var contract = map[string]string{
	"concordat_app_transactions_total":              "counter caller, cause, dependency, name, result",
	"concordat_app_transaction_duration_seconds":    "histogram caller, name",
	"concordat_transactions_total":                  "counter outcome, reason",
	"concordat_transaction_duration_seconds":        "histogram outcome",
	"concordat_transaction_completed_seconds":       "histogram outcome",
	"concordat_phase_duration_seconds":              "histogram phase",
	"concordat_in_doubt":                            "gauge ",
	"concordat_in_doubt_oldest_seconds":             "gauge ",
	"concordat_branch_retries_total":                "counter op, participant",
	"concordat_participant_prepared":                "gauge participant",
	"concordat_participant_oldest_prepared_seconds": "gauge participant",
	"concordat_participant_settlements_total":       "counter decision, participant, settled",
	"concordat_participant_inquiries_total":         "counter answer, participant",
	"concordat_heuristic_total":                     "counter participant, settled",
	"concordat_lock_wait_seconds":                   "histogram participant",
	"concordat_admission_rejected_total":            "counter reason",
	"concordat_leader":                              "gauge ",
	"concordat_leader_changes_total":                "counter ",
	"concordat_raft_apply_seconds":                  "histogram ",
	"concordat_build_info":                          "gauge go, version",
}

// maxCardinality limits the number of values of each label in the test cluster. Every label must be listed.
var maxCardinality = map[string]int{
	"participant": 6, "peer": 3, "node_id": 3, "cluster_id": 1, // the registry and the members
	"version": 1, "go": 1,
	"outcome": 2, "reason": 17, "vote": 3, "op": 3, "phase": 4, "answer": 7, "settled": 6, "decision": 2, "step": 3,
	"kind": 19, "state": 3, "role": 4, "whose": 4, "cause": 3, // enumerations
	"caller": 1, "name": 1, "dependency": 3, // see package byname for their limits
	"result": 4, "method": 40, "code": 17, // registered methods and gRPC's codes
}

// checkContract checks the stable metrics, label cardinality, and that histograms have both kinds of buckets.
func checkContract(t *testing.T, c catalog) {
	for name, want := range contract {
		if m := c[name]; m == nil || m.kind+" "+m.own.String() != want {
			t.Errorf("%s: want %s, got %+v", name, want, m)
		}
	}
	for _, name := range c.concordatNames() {
		m := c[name]
		if m.series > 200 || m.incomplete {
			t.Errorf("%s has %d series in one process; incomplete histogram: %v", name, m.series, m.incomplete)
		}
		for label := range m.own {
			values := m.labels[label]
			if len(values) > maxCardinality[label] || strings.Contains(values.String(), idMark) {
				t.Errorf("%s: label %s contains an id or has more than %d values: %s", name, label, maxCardinality[label], values)
			}
		}
	}
}

var update = flag.Bool("update", false, "regenerate the tables of metrics in the docs")

const (
	tableBegins = "<!-- generated by: go test -C test/deploy -run TestMetrics -update -->\n"
	tableEnds   = "<!-- end of the table -->\n"
)

// internalMetric matches the metrics that describe the implementation, on which no alert or procedure relies.
var internalMetric = regexp.MustCompile(`^concordat_(raft_(entry_commands|last_index|log_bytes|snapshot_\w+)|resumed_\w+|state_(finished|outcomes)|` +
	`(http|kv)_(sync_seconds|syncs_total|writes_total)|kv_locks|mysql_(connections|detached_total)|leader_established_\w+|participant_unfinished|` +
	`(application_branches|evictions|forwarded|grpc_calls|inquiries|leaderships|participant_forgotten|restarts|runs_refused|votes)_total)$`)

// checkTables compares the tables of the reference and of the internal metrics with the scraped metrics.
func checkTables(t *testing.T, c catalog) {
	var ordinary, internal []string
	for _, name := range c.concordatNames() {
		if internalMetric.MatchString(name) {
			internal = append(internal, name)
		} else {
			ordinary = append(ordinary, name)
		}
	}
	checkTable(t, c, "docs/reference/metrics.md", ordinary)
	checkTable(t, c, "docs/design/metrics.md", internal)
}

func checkTable(t *testing.T, c catalog, path string, names []string) {
	table := "\n| metric | type | labels | exported by | meaning |\n|---|---|---|---|---|\n"
	for _, name := range names {
		table += fmt.Sprintf("| `%s` | %s | %s | %s | %s |\n", name, c[name].kind, c[name].own, c[name].roles, c[name].help)
	}
	table += "\n"
	before, rest, ok := strings.Cut(readFile(t, path), tableBegins)
	got, after, closed := strings.Cut(rest, tableEnds)
	switch {
	case !ok || !closed:
		t.Fatalf("%s must have the lines %q and %q around its table", path, tableBegins, tableEnds)
	case *update:
		must(t, os.WriteFile(path, []byte(before+tableBegins+table+tableEnds+after), 0o644))
	case got != table:
		t.Errorf("%s is out of date (run with -update); want:\n%s", path, table)
	}
}

// idMark is part of every transaction id, to detect ids that leak into labels.
const idMark = "txnid"

// stores are the KV participants. The fixture also has one participant of each other kind.
var stores = []string{"seats", "payments", "profiles"}

// fixture is a running cluster whose nodes and participants serve metrics.
type fixture struct {
	*cluster.Cluster
	participants map[string]*localcluster.Process
	targets      map[string]string // addresses of metrics, by process
	n            int
}

// TestMetrics checks the documentation, rules and dashboard against the metrics of a running cluster.
func TestMetrics(t *testing.T) {
	t.Parallel()
	metrics := runScenario(t)
	for name, check := range map[string]func(*testing.T, catalog){
		"contract": checkContract, "table": checkTables, "scrape config": checkScrapeConfig, "rules": checkRules, "dashboard": checkDashboard,
		"alert rules": checkAlertRules, "alerts": checkAlertKinds,
	} {
		t.Run(name, func(t *testing.T) { check(t, metrics) })
	}
}

func newFixture(t *testing.T) (fx *fixture, bankDSN string) {
	postgres, mariaDB := cluster.Databases(t)
	ctx := cluster.Within(t, cluster.Patience)
	name, err := postgres.NewDatabase(ctx)
	ledgerDSN, errLedger := mariaDB.Create(ctx)
	must(t, errors.Join(err, errLedger))
	service := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})) // always returns 200
	t.Cleanup(service.Close)
	fx = &fixture{Cluster: cluster.Start(t, localcluster.Config{}), participants: map[string]*localcluster.Process{}, targets: map[string]string{}}
	for _, n := range fx.Nodes {
		fx.targets[n.ID] = n.HTTP
	}
	hosts := newHosts(t) // no outgoing connection can take these ports during a restart
	start := func(name string, env []string, args ...string) {
		fx.targets[name] = hosts.ip(name) + ":7401"
		args = append([]string{"agent"}, append(args, "--name", name, "--listen", hosts.ip(name)+":7301",
			"--metrics-listen", fx.targets[name], "--nodes", strings.Join(fx.Addresses(), ","))...)
		fx.participants[name] = cluster.Run(t, name, cluster.Program("concordat"), args, env...)
	}
	for _, name := range stores {
		start(name, nil, "kv", "--data-dir", filepath.Join(fx.Dir, name))
	}
	secret := filepath.Join(fx.Dir, "secret")
	must(t, os.WriteFile(secret, []byte("a sufficiently long secret"), 0o600))
	bankDSN = postgres.DSN(name, name)
	start("bank", []string{"CONCORDAT_DSN=" + bankDSN}, "postgres", "--allow-sql")
	start("ledger", []string{"CONCORDAT_DSN=" + ledgerDSN}, "mysql", "--allow-sql")
	start("hotel", nil, "http", "--url", service.URL, "--secret-file", secret, "--data-dir", filepath.Join(fx.Dir, "hotel"))
	fx.Reachable(len(fx.participants))
	return fx, bankDSN
}

// submit runs a transaction and checks its outcome.
func (fx *fixture) submit(budget time.Duration, want pb.Outcome, branches ...*pb.Branch) {
	fx.T.Helper()
	fx.n++
	resp, err := fx.Client.Submit(cluster.Within(fx.T, cluster.Patience), &pb.SubmitRequest{
		Id: proto.String(fmt.Sprintf("%s-%d", idMark, fx.n)), Timeout: durationpb.New(budget), Branches: branches,
	})
	if err != nil || resp.GetOutcome() != want {
		fx.T.Fatalf("%v, %v; want %v", resp, err, want)
	}
}

// branchesAt returns a branch with the same operation for each participant.
func branchesAt(op string, names ...string) (list []*pb.Branch) {
	for _, name := range names {
		list = append(list, cluster.Branch(name, op))
	}
	return list
}

// runScenario runs commits and aborts, restarts a participant and the leader, and returns the scraped metrics.
func runScenario(t *testing.T) catalog {
	fx, bankDSN := newFixture(t)
	metrics := catalog{}
	const add = `{"op":"add","key":"k","delta":1}`
	for range 5 {
		fx.submit(20*time.Second, pb.Outcome_COMMIT, branchesAt(add, stores...)...)
	}
	fx.submit(20*time.Second, pb.Outcome_ABORT, branchesAt(`{"op":"add","key":"k","delta":-100,"min":0}`, "seats", "payments")...)
	if _, err := fx.Client.Abort(cluster.Within(t, cluster.Patience), &pb.AbortRequest{Id: idMark + "-refused"}); err != nil {
		t.Fatal(err)
	}
	cluster.Contend(t, fx.Nodes, 40, 0, branchesAt(`{"op":"add","key":"hot","delta":1}`, "seats", "payments")...) // some wait for its lock
	fx.checkKinds(bankDSN)
	profiles := fx.participants["profiles"]
	leader := fx.MustLead().Process
	fx.Kill(profiles)
	fx.submit(2*time.Second, pb.Outcome_ABORT, branchesAt(add, "seats", "profiles")...)
	eventually.True(fx.T, "the leader reports profiles as unreachable", func() bool {
		all := fx.scrapes()
		return all.sum("concordat_participant_reachable", "participant=profiles") == 0 && all.sum("concordat_participant_reachable", "participant=seats") == 1
	})
	fx.scrapeAll(metrics)
	fx.checkFirstLeader()

	fx.Kill(leader)
	fx.submit(20*time.Second, pb.Outcome_COMMIT, branchesAt(add, "seats", "payments")...)
	eventually.True(fx.T, "exactly one node reports that it is the leader", func() bool { return fx.scrapes().sum("concordat_leader") == 1 })
	if n := fx.scrapes().sum("concordat_leader_changes_total"); n < 4 { // two nodes saw both leaders
		t.Errorf("leader changes after a failover: %v", n)
	}
	fx.Restart(leader)
	fx.Restart(profiles)
	eventually.True(fx.T, "every process serves metrics again", func() bool { return len(fx.scrapes()) == len(fx.targets) })
	fx.submit(20*time.Second, pb.Outcome_COMMIT, branchesAt(add, stores...)...)
	fx.scrapeAll(metrics)
	return metrics
}

// checkKinds checks the metrics of the SQL and HTTP participants, with a foreign prepared transaction in
// PostgreSQL.
func (fx *fixture) checkKinds(bankDSN string) {
	fx.T.Helper()
	statement := []byte(`{"statements":[{"sql":"SELECT 1"}]}`)
	fx.submit(20*time.Second, pb.Outcome_COMMIT, &pb.Branch{Participant: "bank", Payload: statement},
		&pb.Branch{Participant: "ledger", Payload: statement}, &pb.Branch{Participant: "hotel", Payload: []byte(`{}`)})
	ctx := cluster.Within(fx.T, cluster.Patience)
	conn, err := pgx.Connect(ctx, bankDSN)
	must(fx.T, err)
	defer conn.Close(ctx)
	_, err = conn.Exec(ctx, "BEGIN; CREATE TABLE stray (id int); PREPARE TRANSACTION 'stray'")
	must(fx.T, err)
	var all snapshot
	eventually.True(fx.T, "bank and ledger report that their databases are up", func() bool { // a slow census counts as down
		all = fx.scrapes()
		return all.sum("concordat_database_up", "participant=bank") == 1 && all.sum("concordat_database_up", "participant=ledger") == 1
	})
	for name, foreign := range map[string]float64{"bank": 1, "ledger": 0} {
		if got := all.sum("concordat_database_prepared", "participant="+name, "whose=foreign"); got != foreign {
			fx.T.Errorf("%s shows %v foreign prepared transactions, want %v", name, got, foreign)
		}
	}
	for _, call := range []string{"try", "confirm"} {
		eventually.True(fx.T, "the service's "+call+" is counted", func() bool { return fx.scrapes().sum("concordat_http_calls_total", "op="+call, "answer=ok") == 1 })
	}
}

// checkFirstLeader compares the metric values with the transactions run so far.
func (fx *fixture) checkFirstLeader() {
	fx.T.Helper()
	all := fx.scrapes()
	decided := all.sum("concordat_transactions_total")
	for _, test := range []struct {
		want   float64
		sample string // a name with labels
		more   bool   // want is a lower bound
	}{
		{5, "concordat_transactions_total outcome=COMMIT reason=", true},
		{1, "concordat_transactions_total outcome=ABORT reason=CONDITION", true},
		{1, "concordat_transactions_total outcome=ABORT reason=TIMEOUT", true},
		{decided, "concordat_transaction_duration_seconds", true},
		{decided, "concordat_phase_duration_seconds phase=begin", false},
		{decided, "concordat_phase_duration_seconds phase=prepare", false},
		{decided, "concordat_phase_duration_seconds phase=decide", false},
		{decided - 1, "concordat_phase_duration_seconds phase=complete", true},
		{1, "concordat_branch_retries_total participant=profiles op=prepare", true},
		{1, "concordat_participant_undelivered participant=profiles", true},
		{10, "concordat_raft_apply_seconds", true},
		{30, "concordat_raft_log_sync_seconds", true},
		{1, "concordat_lock_wait_seconds", true},
		{10, "concordat_kv_sync_seconds", true},
		{10, "concordat_participant_prepare_seconds", true},
		{1e-9, "concordat_raft_peer_contact_seconds", true},
		{10, "concordat_grpc_calls_total method=/concordat.v1.Participant/Prepare code=OK", true},
		{3 * 4096, "concordat_raft_log_bytes", true},
		{1, "concordat_leader", false},
		{float64(len(fx.Nodes) * len(fx.participants)), "concordat_registry_participants state=active", false},
	} {
		words := strings.Fields(test.sample)
		if got := all.sum(words[0], words[1:]...); got < test.want || got > test.want && !test.more {
			fx.T.Errorf("%s is %v, want %v; may be more: %v", test.sample, got, test.want, test.more)
		}
	}
}

// families are the metrics of one process.
type families map[string]*dto.MetricFamily

// scrape requests protobuf, the format that includes native histograms.
func scrape(server string, config *tls.Config) (families, error) {
	req, err := http.NewRequest(http.MethodGet, server+"/metrics", nil)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Accept", string(expfmt.NewFormat(expfmt.TypeProtoDelim)))
	client := &http.Client{Timeout: cluster.Patience, Transport: &http.Transport{DisableKeepAlives: true, TLSClientConfig: config}}
	resp, err := client.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	found := families{}
	decoder := expfmt.NewDecoder(resp.Body, expfmt.ResponseFormat(resp.Header))
	for {
		f := &dto.MetricFamily{}
		if err := decoder.Decode(f); errors.Is(err, io.EOF) {
			return found, nil
		} else if err != nil {
			return nil, fmt.Errorf("%s: %s: %w", server, resp.Status, err)
		}
		found[f.GetName()] = f
	}
}

// snapshot has the metrics of every reachable process, by process name.
type snapshot map[string]families

func (fx *fixture) scrapes() snapshot {
	all := snapshot{}
	for name, address := range fx.targets {
		if found, err := scrape("https://"+address, certs.TLSConfig()); err == nil {
			all[name] = found
		}
	}
	return all
}

// sum adds up the samples with these labels across all processes.
func (all snapshot) sum(name string, labels ...string) (sum float64) {
	for _, found := range all {
		for _, s := range found[name].GetMetric() {
			missing := slices.ContainsFunc(labels, func(want string) bool {
				return !slices.ContainsFunc(s.GetLabel(), func(l *dto.LabelPair) bool { return l.GetName()+"="+l.GetValue() == want })
			})
			if !missing {
				sum += s.GetCounter().GetValue() + s.GetGauge().GetValue() + float64(s.GetHistogram().GetSampleCount())
			}
		}
	}
	return sum
}

// scrapeAll adds the metrics of every reachable process, with its target labels from prometheus.yml.
func (fx *fixture) scrapeAll(metrics catalog) {
	fx.T.Helper()
	cfg := readPrometheus(fx.T)
	all := fx.scrapes()
	for name, found := range all {
		if fx.participants[name] != nil { // prometheus.yml has one participant, as an example
			name = stores[0]
		}
		job, labels := cfg.target(name)
		if job == "" {
			fx.T.Fatalf("prometheus.yml has no target for %s", name)
		}
		metrics.family("up", "gauge", "").addLabels(labels)
		for _, f := range found {
			metrics.add(f, strings.TrimPrefix(job, "concordat-"), labels)
		}
	}
	if len(all) < len(fx.targets)-1 {
		fx.T.Errorf("only %d processes were scraped", len(all))
	}
}
