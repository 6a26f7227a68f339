package console

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/ending"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// story is one way in which a transaction can end, and what every view must say about it.
type story struct {
	name   string
	report *pb.Report // nil for a submitted transaction
	// payload makes the caller submit the transaction. Otherwise it reports a rollback.
	payload string

	result ending.Result
	cause  string // with its place
	party  ending.Party
	advice string
}

const abandoned, unnamed = "(abandoned)", ending.Submitted

func stories() []story {
	s := func(n time.Duration) *durationpb.Duration { return durationpb.New(n * time.Second) }
	after := func(failure pb.Report_Failure, statuses ...uint32) *pb.Report {
		r := &pb.Report{Failure: failure}
		for _, status := range statuses {
			r.Calls = append(r.Calls, &pb.Report_Call{Service: "payments", Status: status})
		}
		return r
	}
	withError := func(name string, r *pb.Report) *pb.Report {
		r.ErrorName = &name
		return r
	}
	at := func(failure pb.Report_Failure) *pb.Report { return &pb.Report{Failure: failure, Participant: "seats"} }
	timeout := func(inCall time.Duration, status uint32) *pb.Report {
		return &pb.Report{
			Failure: pb.Report_RUN_TIMEOUT, Duration: s(10), Timing: &pb.Report_Timing{LastRun: s(10), InCalls: s(inCall)},
			Calls: []*pb.Report_Call{{Service: "payments", Status: status, Duration: s(inCall)}},
		}
	}
	lacksReceipt := func(receipt pb.Report_Call_Receipt) *pb.Report {
		return &pb.Report{Failure: pb.Report_MISSING_RECEIPT, Calls: []*pb.Report_Call{{Service: "payments", Status: 200, Receipt: receipt}, {Service: "mail"}}}
	}
	const (
		commit, rollback, fault               = ending.Commit, ending.Rollback, ending.Fault
		caller, service, participant, unknown = ending.Caller, ending.Service, ending.Participant, ending.Party("")

		read, soldOut, invalid  = `{"ops":[{"op":"get","key":"a"}]}`, `{"ops":[{"op":"add","key":"a","delta":-1,"min":0}]}`, `{"ops":7}`
		callersLog, servicesLog = "in the caller's output or log", "Read the log of the service payments"
	)
	return []story{
		{"commit", nil, read, commit, "", unknown, ""},
		{"cured", &pb.Report{Retries: 1, Failure: pb.Report_DEADLOCK, Participant: "seats"}, read, commit, "DEADLOCK at seats", participant, "same order"},
		{"condition", nil, soldOut, rollback, "CONDITION at seats", participant, "condition in the payload"},
		{"invalid", nil, invalid, fault, "INVALID at seats", participant, "does not understand"},
		{unnamed, nil, invalid, fault, "INVALID at seats", participant, "does not understand"},
		{"refused", withError("transaction-control", after(pb.Report_ROLLBACK_ONLY)), "", fault, "ROLLBACK_ONLY [transaction-control]", unknown, "#transaction-control"},
		{"replaced", withError("cannot-prepare", after(pb.Report_ROLLBACK_ONLY, 500)), "", fault, "SERVICE_ERROR at payments [cannot-prepare]", service, servicesLog},
		{"own-error", after(pb.Report_APPLICATION_ERROR, 500, 200), "", rollback, "APPLICATION_ERROR in the caller", caller, callersLog},
		{"declined", after(pb.Report_APPLICATION_ERROR, 402, 0), "", rollback, "APPLICATION_ERROR in the caller", caller, callersLog},
		{"canceled", after(pb.Report_CANCELED, 200), "", rollback, "CANCELED in the caller", caller, "canceled the transaction"},
		{"marked", after(pb.Report_ROLLBACK_ONLY), "", rollback, "ROLLBACK_ONLY", unknown, "set_rollback_only"},
		{"service-error", after(pb.Report_APPLICATION_ERROR, 500), "", fault, "SERVICE_ERROR at payments", service, servicesLog},
		{"no-answer", after(pb.Report_CANCELED, 0), "", fault, "NO_ANSWER at payments", service, servicesLog},
		{"service-down", after(pb.Report_UNAVAILABLE, 0), "", fault, "UNAVAILABLE at payments", service, servicesLog},
		{"database-down", at(pb.Report_UNAVAILABLE), "", fault, "UNAVAILABLE at seats", participant, "concordat doctor"},
		{"slow-caller", timeout(1, 500), "", fault, "RUN_TIMEOUT in the caller", caller, "Move slow work"},
		{"slow-service", timeout(9, 200), "", fault, "RUN_TIMEOUT at payments", service, servicesLog},
		{"no-receipt", lacksReceipt(pb.Report_Call_MISSING), "", fault, "MISSING_RECEIPT at payments", service, "payments did not take part"},
		{"downstream", lacksReceipt(pb.Report_Call_MISSING_DOWNSTREAM), "", fault, "MISSING_RECEIPT", unknown, "payments took part"},
		{"lost-hold", after(pb.Report_LOST_HOLD, 503), "", fault, "LOST_HOLD at payments", service, servicesLog},
		{"panic", after(pb.Report_PANIC, 500), "", fault, "PANIC in the caller", caller, callersLog},
		{"bad-sql", at(pb.Report_INVALID_SQL), "", fault, "INVALID_SQL at seats", caller, "the caller was deployed"},
		{"deadlock", at(pb.Report_DEADLOCK), "", fault, "DEADLOCK at seats", participant, "same order"},
		{"lock-timeout", at(pb.Report_LOCK_TIMEOUT), "", fault, "LOCK_TIMEOUT at seats", participant, "waited too long"},
		{"serialization", at(pb.Report_SERIALIZATION_FAILURE), "", fault, "SERIALIZATION_FAILURE at seats", participant, "allow retries"},
		{"interrupted", at(pb.Report_DATABASE_INTERRUPTED), "", fault, "DATABASE_INTERRUPTED at seats", participant, "being drained"},
		{"conflict", at(pb.Report_OTHER_CONFLICT), "", fault, "OTHER_CONFLICT at seats", participant, "retry may succeed"},
		{"second-call", at(pb.Report_SECOND_CALL), "", fault, "SECOND_CALL at seats", participant, "'hold' option"},
		{"exhausted", at(pb.Report_EXHAUSTED), "", fault, "EXHAUSTED at seats", participant, "no free connection"},
		{"cluster", after(pb.Report_CLUSTER_ERROR, 200), "", fault, "CLUSTER_ERROR", ending.Cluster, "check the cluster"},
		{abandoned, &pb.Report{Failure: pb.Report_ABANDONED}, "", fault, "ABANDONED at ledger", caller, "the caller's log"},
	}
}

// caller returns the story's own identity, which gives it an alert of its own.
func (s story) caller() string {
	if s.name == abandoned {
		return "(unknown)"
	}
	return "operator/" + strings.Trim(s.name, "()")
}

// withoutCertificate lets a token name the caller.
var withoutCertificate = sync.OnceValue(func() *http.Client {
	config := certs.TLSConfig().Clone()
	config.Certificates, config.GetClientCertificate = nil, nil
	return &http.Client{Transport: &http.Transport{TLSClientConfig: config}}
})

// play ends one transaction as the story says.
func (f fixture) play(s story, id, token string, ledger *pgx.Conn) {
	if s.name == abandoned {
		eventually.True(f.t, "a branch is prepared", func() bool { return prepareBranch(f.t, ledger, id, time.Second) })
		return
	}

	var description string
	switch {
	case s.report != nil:
		s.report.Name = s.name
		description = `"report": ` + protojson.MarshalOptions{UseProtoNames: true}.Format(s.report)
	case s.name == unnamed:
		description = `"name": ""`
	default:
		description = fmt.Sprintf(`"name": %q`, s.name)
	}

	path, body := "/v1/transactions/"+id+":report", "{"+description+"}"
	if s.payload != "" {
		path = "/v1/transactions"
		body = fmt.Sprintf(`{"id": %q, "timeout": "60s", "wait": "COMPLETED", "branches": [{"participant": "seats", "payload": %s}], %s}`, id, s.payload, description)
	}
	response := cluster.RequestWith(f.t.Context(), withoutCertificate(), http.MethodPost, f.URL(f.Nodes[0])+path, http.Header{"Authorization": {"Bearer " + token}}, body)
	if response.Err != nil || response.Status != http.StatusOK && !strings.Contains(response.Body, "ABORT") {
		f.t.Fatalf("%s: %+v", s.name, response)
	}
}

func (f fixture) command(args ...string) string {
	f.t.Helper()
	out, err := exec.Command(cluster.Program("concordat"), append(args, "--nodes", f.Nodes[0].RPC, "--credentials", string(f.Credentials))...).Output()
	must(f.t, err)
	return string(out)
}

// inWords returns a cause as the console shows it.
func inWords(cause string) string {
	constant, place, _ := strings.Cut(cause, " ")
	words := strings.NewReplacer("_", " ", "sql", "SQL").Replace(strings.ToLower(constant))
	return strings.TrimSpace(regexp.MustCompile(`^.`).ReplaceAllStringFunc(words, strings.ToUpper) + " " + place)
}

// The console, the commands, the alerts and the log agree about every kind of ending.
func TestEndings(t *testing.T) {
	testgroup.Gate(t)
	t.Parallel()
	all := stories()
	for _, name := range pb.Report_Failure_name {
		if name != "FAILURE_UNSPECIFIED" && !slices.ContainsFunc(all, func(s story) bool { return s.report.GetFailure().String() == name }) {
			t.Errorf("no story ends with %s", name)
		}
	}

	server, err := dbserver.StartPostgres(nil)
	must(t, err)
	t.Cleanup(func() { must(t, server.Close()) })
	database, err := server.NewDatabase(t.Context())
	must(t, err)
	dsn := server.DSN(database, database)
	f := start(t, localcluster.Config{
		Nodes: 1, Participants: []string{"ledger"}, Databases: map[string]localcluster.Database{"ledger": {Kind: "postgres", DSN: dsn}},
		ServerArgs: []string{"--alert-after", "1s", "--log-format", "json"},
	})
	f.Reachable(len(f.Participants))
	ledger, err := pgx.Connect(t.Context(), dsn)
	must(t, err)
	defer ledger.Close(t.Context())

	tokens, first := map[string]string{}, map[string]string{}
	for _, s := range all[:len(all)-1] {
		created, err := f.Client.CreateToken(t.Context(), &pb.CreateTokenRequest{Identity: s.caller()})
		must(t, err)
		tokens[s.name] = created.GetSecret()
	}
	p := f.openNode(f.Nodes[0], "viewer/ann")

	outages := map[string]string{} // by caller
	advised := map[string]bool{}   // the commands in the alerts
	eventually.True(t, "every fault raises its alert", func() bool {
		alerts, err := f.Client.ListAlerts(t.Context())
		must(t, err)
		for _, a := range alerts.GetAlerts() {
			if a.GetName() == "outage" || a.GetName() == "failing_transactions" {
				for _, match := range regexp.MustCompile(`'concordat ([^']+)'`).FindAllStringSubmatch(a.GetAction(), -1) {
					advised[match[1]] = true
				}
			}
			if a.GetName() == "outage" {
				outages[a.GetCaller()] = strings.ReplaceAll(a.GetSummary(), `"`, "")
			}
		}

		isDone := advised["tx list --failed --name NAME"]
		for _, s := range all {
			id := rand.Text()
			first[s.name] = cmp.Or(first[s.name], id)
			f.play(s, id, tokens[s.name], ledger)
			isDone = isDone && (s.result != ending.Fault || outages[s.caller()] != "")
		}
		time.Sleep(100 * time.Millisecond) // paces: the leader keeps only so many reports
		return isDone
	})

	stats := f.command("tx", "stats")
	p.visit("overview?names=all")
	overview := eval[string](p, `[...document.querySelectorAll('[aria-label="Transactions by name"] tr')].map((tr) => [...tr.cells].map((td) => td.textContent).join('|')).join('\n')`)
	p.inspect("endings-overview") // its legend of aborts wraps
	p.visit("transactions")
	p.inspect("endings")

	for _, s := range all {
		want := func(view, text, pattern string, parts ...any) {
			t.Helper()
			for i, part := range parts {
				parts[i] = regexp.QuoteMeta(fmt.Sprint(part))
			}
			if pattern = "(?m)" + fmt.Sprintf(pattern, parts...); !regexp.MustCompile(pattern).MatchString(text) {
				t.Errorf("%s: %s does not match %s:\n%.3000s", s.name, view, pattern, text)
			}
		}

		// The statistics name a cause only for faults, and only those raise an alert.
		commits, faults, faultCause := "0%", "0%", ""
		switch s.result {
		case ending.Commit:
			commits = "100%"
		case ending.Fault:
			faults, faultCause = "100%", s.cause
			want("the alert", outages[s.caller()], `most recently %s$`, s.cause)
		}
		if faultCause == "" && outages[s.caller()] != "" {
			t.Errorf("%s raises the alert %s", s.name, outages[s.caller()])
		}
		want("tx stats", stats, `^%s +%s +\S+ +%s +%s!? .* %s \S+ ago +%s$`, s.name, s.caller(), commits, faults, s.result, cmp.Or(faultCause, "-"))
		want("Overview", overview, `^%s\|%s\|[^|]+\|%s\|%s\|[^|]+\|%s$`, s.name, s.caller(), commits, faults, cmp.Or(inWords(faultCause), "–"))

		for command := range advised {
			if args := strings.Fields(strings.Replace(command, "NAME", s.name, 1)); s.result == ending.Fault && args[1] == "list" {
				if !slices.Contains(args, "--name") { // all stories fail at once
					args = append(args, "--limit", "1000")
				}
				want(command, f.command(args...), `^\S+ +(ABORTED|ROLLED_BACK) +\S+ +%s .* %s  `, cmp.Or(strings.TrimPrefix(s.name, abandoned), "-"), s.cause)
			}
		}

		listed := strings.Split(f.command("tx", "list", "--name", s.name, "--limit", "1"), "\n")[1]
		want("tx list", listed, `  %s  `, cmp.Or(s.cause, "-"))
		id := strings.Fields(listed)[0]
		explained := f.command("tx", "explain", id)
		want("tx explain", explained, `^  result +%s$`, s.result)
		want("tx explain", explained, `(?s)What you can do.*%s`, s.advice)
		if s.cause != "" {
			want("tx explain", explained, `^  cause +%s$`, s.cause)
		}

		e, err := explain.Transaction(t.Context(), f.Client, id, false)
		must(t, err)
		if e.Ending.Party != s.party {
			t.Errorf("%s: the explanation has %+v", s.name, e.Ending)
		}
		if logged := f.loggedEnding(first[s.name]); s.result != ending.Commit && logged != e.Ending {
			t.Errorf("%s: the log has %+v, and the explanation %+v", s.name, logged, e.Ending)
		}

		// The filter by the participant or service at fault must keep the transaction.
		p.visit("transactions?reports=true&name=" + url.QueryEscape(s.name) + "&participant=" + e.Ending.Dependency)
		want("the console's list", eval[string](p, `document.querySelector('td[data-title=Problem]')?.textContent ?? ''`), `^%s($|[,:]| \()`, cmp.Or(inWords(s.cause), "–"))
		p.visit("transaction?id="+id, "Result"+inWords(string(s.result)), inWords(s.cause), s.advice)
	}

	f.checkUndelivered(p)
}

// checkUndelivered leaves a commit undelivered, and expects its present state under every filter that selects it.
func (f fixture) checkUndelivered(p *page) {
	f.report = &pb.Report{Name: "undelivered"}
	f.leaveInDoubt("stuck")

	const row = `[...document.querySelectorAll('tr')].find((tr) => tr.querySelector('a[href$="id=stuck"]'))?.textContent ?? ''`
	for _, filter := range []string{"", "state=unfinished", "participant=payments", "reports=true&name=undelivered", "min_duration=1s", "min_duration=1s&participant=payments"} {
		p.visit("transactions?" + filter)
		eventually.True(f.t, "the row under "+filter+" waits for payments", func() bool {
			text := eval[string](p, row)
			if strings.Contains(text, "Committed") {
				f.t.Fatalf("the row under %s is %q", filter, text)
			}
			return strings.Contains(text, "Committing") && strings.Contains(text, "Waiting for payments")
		})
	}
	for _, filter := range []string{"--unfinished", "--name=undelivered", "--slower-than=1s"} {
		if listed := f.command("tx", "list", filter); !regexp.MustCompile(`(?m)^stuck +COMMITTING `).MatchString(listed) {
			f.t.Errorf("tx list %s prints:\n%s", filter, listed)
		}
	}
}

// loggedEnding returns what the node's log says about a transaction.
func (f fixture) loggedEnding(id string) (e ending.Ending) {
	log, err := os.ReadFile(f.Nodes[0].Log)
	must(f.t, err)
	for line := range strings.Lines(string(log)) {
		if strings.Contains(line, `"txn":"`+id+`"`) && strings.Contains(line, `"result"`) {
			must(f.t, json.Unmarshal([]byte(line), &e))
		}
	}
	return e
}

// prepareBranch prepares a branch as a library would, and reports whether the database was ready for it.
func prepareBranch(t *testing.T, conn *pgx.Conn, id string, timeout time.Duration) bool {
	_, err := conn.Exec(t.Context(), fmt.Sprintf(
		"BEGIN; CALL concordat.begin_branch('%s:run00001', %d, 1000, false, NULL, 5); CREATE TABLE t%s ()", id, timeout.Milliseconds(), rand.Text()))
	var receipt string
	if err == nil {
		err = conn.QueryRow(t.Context(), "SELECT concordat.name_branch(false)").Scan(&receipt)
	}
	if err == nil {
		_, branch, _ := strings.Cut(receipt, "=")
		_, err = conn.Exec(t.Context(), fmt.Sprintf("CALL concordat.mark_branch('%s', 0); PREPARE TRANSACTION '%s'", receipt, branch))
	}
	if err != nil {
		_, _ = conn.Exec(t.Context(), "ROLLBACK") // the next try fails too if this does
	}
	return err == nil
}
