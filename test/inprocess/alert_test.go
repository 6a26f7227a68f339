package inprocess

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// postedAlert is an alert in Alertmanager's format.
type postedAlert struct {
	Labels       map[string]string `json:"labels"`
	Annotations  map[string]string `json:"annotations"`
	StartsAt     time.Time         `json:"startsAt"`
	EndsAt       time.Time         `json:"endsAt"`
	GeneratorURL string            `json:"generatorURL"`
}

// receiver is a fake Alertmanager that counts the posts of one alert.
type receiver struct {
	t    testing.TB
	down atomic.Bool

	mu               sync.Mutex // guards the fields below
	first            postedAlert
	firing, resolved int
}

const receiverURL = "http://alertmanager/api/v2/alerts"

// RoundTrip makes the receiver the AlertTransport of a node or participant.
func (r *receiver) RoundTrip(req *http.Request) (*http.Response, error) {
	defer req.Body.Close()
	response := httptest.NewRecorder()
	r.ServeHTTP(response, req)
	return response.Result(), nil
}

func (r *receiver) ServeHTTP(rw http.ResponseWriter, req *http.Request) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.down.Load() {
		http.Error(rw, "down", http.StatusServiceUnavailable)
		return
	}
	var list []postedAlert
	dec := json.NewDecoder(req.Body)
	dec.DisallowUnknownFields()
	if err := dec.Decode(&list); err != nil || req.Method != http.MethodPost || req.URL.Path != "/api/v2/alerts" {
		r.t.Errorf("%s %s is not a valid Alertmanager request: %v", req.Method, req.URL, err)
	}
	for _, a := range list {
		if r.first.Labels == nil {
			r.first = a
		}
		if a.EndsAt.After(time.Now()) {
			r.firing++
		} else {
			r.resolved++
		}
		if a.EndsAt.Before(a.StartsAt) || !maps.Equal(a.Labels, r.first.Labels) {
			r.t.Errorf("posted %v, which ends before it starts or has different labels than %v", a, r.first)
		}
	}
}

// awaitPosts waits for exactly these numbers of notifications, and returns the first alert.
func (env *testEnv) awaitPosts(r *receiver, firing, resolved int) (first postedAlert) {
	env.t.Helper()
	env.waitUntil(fmt.Sprintf("%d firing and %d resolved notifications arrive", firing, resolved), func() bool {
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.firing > firing || r.resolved > resolved {
			env.t.Fatalf("%d firing and %d resolved notifications", r.firing, r.resolved)
		}
		first = r.first
		return r.firing == firing && r.resolved == resolved
	})
	return first
}

// alert returns a firing cluster alert, or nil.
func (env *testEnv) alert(kind, participant string) *pb.Alert {
	env.t.Helper()
	list, err := env.client.ListAlerts(env.ctx())
	env.must(err)
	for _, a := range list.GetAlerts() {
		if a.GetName() == kind && a.GetParticipant() == participant && a.GetSource() == "cluster" {
			return a
		}
	}
	return nil
}

// A participant goes down after its vote. The others finish, and one alert covers all its transactions. After a
// failover the new leader posts the alert with the same labels. The participant gets the decisions on restart.
func TestDownAfterItsVote(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		r := &receiver{t: t}
		r.down.Store(true) // until all three are overdue
		env := newEnv(t, options{nodes: 3, node: func(c *node.Config) {
			// With AlertRepeat at one hour, a second post must come from another leader.
			c.AlertAfter = 400 * time.Millisecond
			c.AlertWebhook = receiverURL
			c.AlertRepeat = time.Hour
			c.AlertTransport = r
		}}, "seats", "payments")
		seats, payments := env.participants["seats"], env.participants["payments"]
		seats.hold(commit, nil)
		ids := []string{"b0", "b1", "b2"}
		for _, id := range ids {
			env.mustCommit(request(id, pb.Wait_DECIDED, branch("seats", add(id, 1)), branch("payments", add(id, 1))))
		}
		env.waitUntil("payments has applied them", func() bool { return payments.held() == 0 })
		seats.stop()
		env.waitUntil("the alert is listed with all three and the cause", func() bool {
			a := env.alert("undelivered", "seats")
			return a.GetCount() == 3 && a.GetRetries() > 0 && slices.Equal(a.GetTransactions(), ids) && strings.Contains(a.GetSummary(), "cannot be reached")
		})
		env.waitUntil("only seats is pending and has an alert", func() bool {
			got, _ := env.client.Get(env.ctx(), &pb.GetRequest{Id: "b1"})
			return slices.Equal(got.GetPending(), []string{"seats"}) && env.alert("undelivered", "payments") == nil
		})
		r.down.Store(false)
		a := env.awaitPosts(r, 1, 0)
		text := fmt.Sprint(a.Annotations)
		for _, part := range append(ids, "count:3", "delivery is retried") {
			if !strings.Contains(text, part) {
				t.Errorf("%s is not in %s", part, text)
			}
		}
		if a.Labels["alertname"] != "concordat_undelivered" || a.Labels["severity"] != "warning" || a.Labels["cluster"] == "" || a.GeneratorURL == "" {
			t.Errorf("posted %v from %q", a.Labels, a.GeneratorURL)
		}
		env.crashLeader()
		env.awaitPosts(r, 2, 0)
		env.waitUntil("the new leader shows the alert", func() bool { return env.metric(env.leader(), "concordat_alerts", `kind="undelivered"`) == 1 })
		seats.start()
		env.awaitPosts(r, 2, 1)
		if a := env.alert("undelivered", "seats"); a != nil {
			t.Errorf("still listed: %v", a)
		}
		logged := func(level, message string) int {
			return env.logs.count(level, message, `"alert":"undelivered"`, `"subject":"seats"`)
		}
		if alerts, resolved := logged("error", "ALERT"), logged("info", "RESOLVED"); alerts != 2 || resolved != 1 { // one alert per leader
			t.Errorf("logged %d alerts, %d were resolved", alerts, resolved)
		}
		env.awaitIdle()
		seats.wantValue("b2", "1")
	})
}

// A transaction's age survives a failover, so the alert fires even if no leadership lasts as long as AlertAfter.
func TestAlertAfterAFailover(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3, node: func(c *node.Config) {
			c.AlertAfter = time.Hour
			c.Cluster.Wall = func() time.Time { return time.Now().Add(-2 * time.Hour) } // backdates the transactions
		}}, "p")
		gate := env.participants["p"].hold(commit, nil)
		env.mustCommit(request("old", pb.Wait_DECIDED, branch("p", add("x", 1))))
		env.crashLeader()
		env.waitUntil("the next leader alerts and shows the age", func() bool {
			return env.alert("undelivered", "p") != nil && env.metric(env.leader(), "concordat_in_doubt_oldest_seconds", "") >= 7200
		})
		gate.release()
		env.awaitIdle()
	})
}

// An isolated participant in doubt posts one alert for all its branches, posts it again after a restart, and
// finally resolves it.
func TestParticipantAlertsAboutItsDoubt(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		r := &receiver{t: t}
		env := newEnv(t, options{}, "open")
		p := env.addParticipant("doubtful", func(c *agent.Config) {
			c.AlertAfter = 300 * time.Millisecond
			c.AlertWebhook = receiverURL
			c.AlertRepeat = time.Hour
			c.AlertTransport = r
		})
		_, open, end := env.inDoubt("d1")
		p.setLinks(blackhole)
		env.awaitPosts(r, 1, 0)
		env.waitUntil("the alert shows the branch and the failed inquiries", func() bool {
			d, err := p.directClient().Describe(env.ctx(), &pb.DescribeRequest{})
			return err == nil && len(d.GetAlerts()) == 1 && slices.Equal(d.GetAlerts()[0].GetTransactions(), []string{"d1"}) && d.GetAlerts()[0].GetRetries() > 0
		})
		p.restartAt(p.address)
		a := env.awaitPosts(r, 2, 0)
		if a.Labels["kind"] != "in_doubt" || a.Labels["cluster"] == "" || !strings.Contains(a.Annotations["transactions"], "d1") || a.Annotations["action"] == "" {
			t.Errorf("posted %v", a)
		}
		open.release()
		p.setLinks(pass)
		env.awaitOutcome(end, pb.Outcome_COMMIT)
		env.awaitPosts(r, 2, 1)
	})
}

func TestDatabaseDownIsCritical(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.dbs["bank"].Stop()
		env.participants["shop"].stop()
		_, stopped := env.dbs["bank"].Identity(env.ctx())

		for name, cause := range map[string]string{"bank": stopped.Error(), "shop": "cannot be reached"} {
			if a := env.awaitAlert("database_down", name); a.GetSeverity() != pb.Alert_CRITICAL || !strings.Contains(a.GetSummary(), cause) {
				t.Errorf("want the cause %q, got %v", cause, a)
			}
		}
		env.dbs["bank"].Restart()
		env.waitUntil("the alert ends", func() bool { return env.alert("database_down", "bank") == nil })
	})
}

// After a change of its password, an agent's pings still succeed on the sessions that it has open.
func TestFailingLoginsAreCritical(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		l := env.addLiar()
		const cause = "access denied for agent@db1"
		l.describes(func(d *pb.DescribeResponse) {
			d.Kind, d.Database, d.CannotConnect, d.DatabaseProblem = "mysql", true, true, cause
		})
		env.must(l.register())
		if a := env.awaitAlert("database_down", "liar"); !strings.Contains(a.GetSummary(), cause) {
			t.Errorf("an operator is not told the cause: %v", a)
		}

		viewer := env.dial(env.members[0].address, auth.Viewer.Named("vic"))
		defer viewer.Close()
		resp, err := pb.NewClusterClient(viewer).ListAlerts(env.ctx(), &pb.ListAlertsRequest{})
		if text := resp.String(); !strings.Contains(text, "database_down") || strings.Contains(text, cause) {
			t.Errorf("a viewer must see the alert, but not its cause: %s, %v", text, err)
		}
	})
}
