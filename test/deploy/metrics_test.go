package deploy

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/cluster"
)

// metric is what is known of one family of metrics.
type metric struct {
	kind, help string
	labels     map[string]set // values by name, with those that Prometheus adds
	own        set            // the labels that the program gives
	by         set            // node, participant: who shows it
	series     int            // the most that one process showed
	classic    bool           // a histogram that lacks its native form, or its buckets
}

// catalog is every metric that was scraped, by name.
type catalog map[string]*metric

func (c catalog) family(name, kind, help string) *metric {
	if c[name] == nil {
		c[name] = &metric{kind: kind, help: help, labels: map[string]set{}, own: set{}, by: set{}}
	}
	return c[name]
}

func (m *metric) note(labels map[string]string) {
	for name, value := range labels {
		if m.labels[name] == nil {
			m.labels[name] = set{}
		}
		m.labels[name][value] = true
	}
}

// add notes what a process of some role showed, with the labels of its target.
func (c catalog) add(f *dto.MetricFamily, role string, target map[string]string) {
	m := c.family(f.GetName(), strings.ToLower(f.GetType().String()), f.GetHelp())
	m.by[role] = true
	m.series = max(m.series, len(f.GetMetric()))
	m.note(target)
	for _, s := range f.GetMetric() {
		for _, l := range s.GetLabel() {
			m.own[l.GetName()] = true
			m.note(map[string]string{l.GetName(): l.GetValue()})
		}
		h := s.GetHistogram()
		m.classic = m.classic || h != nil && (h.Schema == nil || h.ZeroThreshold == nil || len(h.GetBucket()) == 0)
	}
}

// ours are the names of the program's own metrics.
func (c catalog) ours() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(c)), func(name string) bool { return !strings.HasPrefix(name, "concordat_") })
}

// contract are metrics that people's own dashboards and alerts are made of:
// their names, kinds and labels do not change. The table in docs/metrics.md may
// be made anew; this one may only grow.
var contract = map[string]string{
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

// bound is how many values each label may have in this cluster. A new label is entered
// here with what bounds it.
var bound = map[string]int{
	"participant": 6, "peer": 3, "node_id": 3, "cluster_id": 1, // the registry and the members
	"version": 1, "go": 1,
	"outcome": 2, "reason": 16, "vote": 3, "op": 3, "phase": 4, "answer": 6, "settled": 6, "decision": 2, "step": 3,
	"kind": 12, "state": 3, "role": 4, "whose": 4, // enumerations of ours
	"result": 4, "method": 40, "code": 17, // registered methods and gRPC's codes
}

// checkContract: those of the contract are as they were, no label can grow without end, and
// every histogram has its native form beside its buckets.
func checkContract(t *testing.T, c catalog) {
	for name, want := range contract {
		if m := c[name]; m == nil || m.kind+" "+m.own.String() != want {
			t.Errorf("%s must be a %s and is %+v", name, want, m)
		}
	}
	for _, name := range c.ours() {
		m := c[name]
		if m.series > 200 || m.classic {
			t.Errorf("%s has %d series in one process; lacks its native form or its buckets: %v", name, m.series, m.classic)
		}
		for label := range m.own {
			values := m.labels[label]
			if len(values) > bound[label] || strings.Contains(values.String(), idMark) {
				t.Errorf("%s: label %s is not bounded, or by %d: %s", name, label, bound[label], values)
			}
		}
	}
}

var update = flag.Bool("update", false, "write docs/metrics.md's table anew")

const (
	tableBegins = "<!-- the table is made by: go test -C test/deploy -run TestMetrics -update -->\n"
	tableEnds   = "<!-- end of the table -->\n"
)

// checkTable: the table of docs/metrics.md has every metric, and says the same of
// them as the program.
func checkTable(t *testing.T, c catalog) {
	path := "docs/metrics.md"
	table := "\n| metric | type | labels | shown by | meaning |\n|---|---|---|---|---|\n"
	for _, name := range c.ours() {
		table += fmt.Sprintf("| `%s` | %s | %s | %s | %s |\n", name, c[name].kind, c[name].own, c[name].by, c[name].help)
	}
	table += "\n"
	before, rest, ok := strings.Cut(readFile(t, path), tableBegins)
	got, after, closed := strings.Cut(rest, tableEnds)
	switch {
	case !ok || !closed:
		t.Fatalf("%s must have the lines %q and %q around its table", path, tableBegins, tableEnds)
	case *update:
		if err := os.WriteFile(path, []byte(before+tableBegins+table+tableEnds+after), 0o644); err != nil {
			t.Fatal(err)
		}
	case got != table:
		t.Errorf("%s differs (make its table anew with -update), and must be:\n%s", path, table)
	}
}

// idMark is in the id of every transaction of these tests, so that an id that
// became a label is found.
const idMark = "txnid"

// The participants: KV ones as in compose.yaml, and one of each other kind.
var (
	stores = []string{"seats", "payments", "profiles"}
	others = []string{"bank", "ledger", "hotel"}
)

// observed is a running cluster whose participants serve metrics as well.
type observed struct {
	*cluster.Cluster
	t       *testing.T
	parties map[string]*local.Process
	targets map[string]string // addresses of metrics, by process
	n       int
}

// TestMetrics compares what operators are given with the metrics that a real cluster shows.
func TestMetrics(t *testing.T) {
	t.Parallel()
	metrics := live(t)
	for name, check := range map[string]func(*testing.T, catalog){
		"contract": checkContract, "table": checkTable, "scrape config": checkScrapeConfig, "rules": checkRules, "dashboard": checkDashboard,
	} {
		t.Run(name, func(t *testing.T) { check(t, metrics) })
	}
}

func newObserved(t *testing.T) (w *observed, bankDSN string) {
	postgres, mariaDB := cluster.Databases(t)
	ctx := cluster.Within(t, cluster.Patience)
	name, err := postgres.NewDatabase(ctx)
	ledgerDSN, errLedger := mariaDB.Create(ctx)
	if err := errors.Join(err, errLedger); err != nil {
		t.Fatal(err)
	}
	service := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})) // it agrees to everything
	t.Cleanup(service.Close)
	w = &observed{Cluster: cluster.Start(t, local.Config{}), t: t, parties: map[string]*local.Process{}, targets: map[string]string{}}
	for _, n := range w.Nodes {
		w.targets[n.ID] = n.HTTP
	}
	hosts := newHosts(t) // where nothing connects from, so that a port is still free when its process is back
	start := func(name string, env []string, args ...string) {
		w.targets[name] = hosts.of(name) + ":7401"
		args = append([]string{"participant"}, append(args, "--name", name, "--listen", hosts.of(name)+":7301",
			"--metrics-listen", w.targets[name], "--nodes", strings.Join(w.Addresses(), ","))...)
		w.parties[name] = cluster.Run(t, name, cluster.Program("concordat"), args, env...)
	}
	for _, name := range stores {
		start(name, nil, "kv", "--data-dir", filepath.Join(w.Dir, name))
	}
	secret := filepath.Join(w.Dir, "secret")
	if err := os.WriteFile(secret, []byte("only the two of them know"), 0o600); err != nil {
		t.Fatal(err)
	}
	bankDSN = postgres.DSN(name, name)
	start("bank", []string{"CONCORDAT_DSN=" + bankDSN}, "postgres")
	start("ledger", []string{"CONCORDAT_DSN=" + ledgerDSN}, "mysql")
	start("hotel", nil, "http", "--url", service.URL, "--secret-file", secret, "--data-dir", filepath.Join(w.Dir, "hotel"))
	w.Reachable(len(w.parties))
	return w, bankDSN
}

// submit runs one transaction, which must come to want.
func (w *observed) submit(budget time.Duration, want pb.Outcome, branches ...*pb.Branch) {
	w.t.Helper()
	w.n++
	resp, err := w.Client.Submit(cluster.Within(w.t, cluster.Patience), &pb.SubmitRequest{
		Id: proto.String(fmt.Sprintf("%s-%d", idMark, w.n)), Timeout: durationpb.New(budget), Branches: branches,
	})
	if err != nil || resp.GetOutcome() != want {
		w.t.Fatalf("%v, %v; want %v", resp, err, want)
	}
}

// at is a branch with the same operation at each participant.
func at(op string, names ...string) (list []*pb.Branch) {
	for _, name := range names {
		list = append(list, cluster.Branch(name, op))
	}
	return list
}

// live is the life of the cluster: commits, aborts of several kinds, a
// participant that dies, a leader that dies, and all of them back again.
func live(t *testing.T) catalog {
	w, bankDSN := newObserved(t)
	metrics := catalog{}
	const add = `{"op":"add","key":"k","delta":1}`
	for range 5 {
		w.submit(20*time.Second, pb.Outcome_COMMIT, at(add, stores...)...)
	}
	w.submit(20*time.Second, pb.Outcome_ABORT, at(`{"op":"add","key":"k","delta":-100,"min":0}`, "seats", "payments")...)
	if _, err := w.Client.Abort(cluster.Within(t, cluster.Patience), &pb.AbortRequest{Id: idMark + "-refused"}); err != nil {
		t.Fatal(err)
	}
	cluster.SubmitRepeatedly(t, w.Nodes, 4, 10, at(`{"op":"add","key":"hot","delta":1}`, "seats", "payments")...) // some wait for its lock
	w.checkKinds(bankDSN)
	profiles, leader := w.parties["profiles"], w.MustLead().Process
	w.Kill(profiles)
	w.submit(2*time.Second, pb.Outcome_ABORT, at(add, "seats", "profiles")...)
	w.eventually("the leader shows that profiles does not answer", func() bool {
		return w.sum("concordat_participant_reachable", "participant=profiles") == 0 && w.sum("concordat_participant_reachable", "participant=seats") == 1
	})
	w.scrapeAll(metrics)
	w.checkFirstLeader()

	w.Kill(leader)
	w.submit(20*time.Second, pb.Outcome_COMMIT, at(add, "seats", "payments")...)
	w.eventually("one node shows that it leads", func() bool { return w.sum("concordat_leader") == 1 })
	if n := w.sum("concordat_leader_changes_total"); n < 4 { // two nodes saw both leaders
		t.Errorf("leader changes after a failover: %v", n)
	}
	w.Restart(leader)
	w.Restart(profiles)
	w.eventually("every process serves metrics again", func() bool { return len(w.scrapes()) == len(w.targets) })
	w.submit(20*time.Second, pb.Outcome_COMMIT, at(add, stores...)...)
	w.scrapeAll(metrics)
	return metrics
}

func (w *observed) eventually(what string, ok func() bool) {
	w.t.Helper()
	cluster.Eventually(w.t, cluster.Patience, what, ok)
}

// checkKinds runs a transaction over a participant of each kind and reads the numbers of
// it, while a forgotten tool of somebody else has prepared a transaction in PostgreSQL.
func (w *observed) checkKinds(bankDSN string) {
	w.t.Helper()
	statement := []byte(`{"statements":[{"sql":"SELECT 1"}]}`)
	w.submit(20*time.Second, pb.Outcome_COMMIT, &pb.Branch{Participant: "bank", Payload: statement},
		&pb.Branch{Participant: "ledger", Payload: statement}, &pb.Branch{Participant: "hotel", Payload: []byte(`{}`)})
	ctx := cluster.Within(w.t, cluster.Patience)
	conn, err := pgx.Connect(ctx, bankDSN)
	for _, sql := range []string{"BEGIN", "CREATE TABLE stray (id int)", "PREPARE TRANSACTION 'stray'"} {
		if err == nil {
			_, err = conn.Exec(ctx, sql)
		}
	}
	if err != nil {
		w.t.Fatal(err)
	}
	defer conn.Close(ctx)
	for name, foreign := range map[string]float64{"bank": 1, "ledger": 0} {
		if up := w.sum("concordat_database_up", "participant="+name); up != 1 {
			w.t.Errorf("%s does not say that its database is up", name)
		}
		if got := w.sum("concordat_database_prepared", "participant="+name, "whose=foreign"); got != foreign {
			w.t.Errorf("%s shows %v foreign prepared transactions, want %v", name, got, foreign)
		}
	}
	for _, call := range []string{"try", "confirm"} {
		w.eventually("the service's "+call+" is counted", func() bool { return w.sum("concordat_http_calls_total", "op="+call, "answer=ok") == 1 })
	}
}

// checkFirstLeader: the numbers are those of what was done.
func (w *observed) checkFirstLeader() {
	w.t.Helper()
	decided := w.sum("concordat_transactions_total")
	for _, test := range []struct {
		want   float64
		sample string // a name with labels
		more   bool   // may be more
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
		{float64(len(w.Nodes) * len(w.parties)), "concordat_registry_participants state=active", false},
	} {
		words := strings.Fields(test.sample)
		if got := w.sum(words[0], words[1:]...); got < test.want || got > test.want && !test.more {
			w.t.Errorf("%s is %v, want %v; may be more: %v", test.sample, got, test.want, test.more)
		}
	}
}

// families are the metrics of one process.
type families map[string]*dto.MetricFamily

// scrape reads metrics as protobuf, in which a histogram has its native form and its buckets.
func scrape(t *testing.T, address string) (families, error) {
	ctx := cluster.Within(t, cluster.Patience)
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/metrics", nil)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Accept", string(expfmt.NewFormat(expfmt.TypeProtoDelim)))
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	resp, err := client.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	found, decoder := families{}, expfmt.NewDecoder(resp.Body, expfmt.ResponseFormat(resp.Header))
	for {
		f := &dto.MetricFamily{}
		if err := decoder.Decode(f); errors.Is(err, io.EOF) {
			return found, nil
		} else if err != nil {
			return nil, fmt.Errorf("%s: %s: %w", address, resp.Status, err)
		}
		found[f.GetName()] = f
	}
}

// scrapes are the metrics of every process that answers, by its name.
func (w *observed) scrapes() map[string]families {
	all := map[string]families{}
	for name, address := range w.targets {
		if found, err := scrape(w.t, address); err == nil {
			all[name] = found
		}
	}
	return all
}

// sum adds up the samples with these labels over every process that answers.
func (w *observed) sum(name string, labels ...string) (sum float64) {
	for _, found := range w.scrapes() {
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

// scrapeAll reads every process that answers, with the labels that prometheus.yml gives.
func (w *observed) scrapeAll(metrics catalog) {
	w.t.Helper()
	cfg, all := readPrometheus(w.t), w.scrapes()
	for name, found := range all {
		if slices.Contains(others, name) { // compose.yaml has KV participants only
			name = stores[0]
		}
		job, labels := cfg.target(name)
		if job == "" {
			w.t.Fatalf("prometheus.yml has no target for %s", name)
		}
		metrics.family("up", "gauge", "").note(labels)
		for _, f := range found {
			metrics.add(f, strings.TrimPrefix(job, "concordat-"), labels)
		}
	}
	if len(all) < len(w.targets)-1 {
		w.t.Errorf("only %d processes were scraped", len(all))
	}
}
