package alerting

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// receiver is an in-memory Alertmanager together with the notifier that posts to it.
type receiver struct {
	*Notifier
	t    *testing.T
	logs bytes.Buffer

	mu      sync.Mutex // guards the fields below
	alerts  []*pb.Alert
	status  int // HTTP status of responses; 0 blocks the request
	tries   []time.Time
	bodies  []string
	history []string // of the alerts in bodies: "name participant firing", or resolved
}

func newReceiver(t *testing.T) *receiver {
	r := &receiver{t: t, status: http.StatusOK}
	r.Notifier = &Notifier{
		URL: "http://ann:secret@alertmanager:9093/api/v2/alerts?key=secret", Repeat: DefaultRepeat, GeneratorURL: "http://n1:7080/",
		Alerts: func() []*pb.Alert {
			r.mu.Lock()
			defer r.mu.Unlock()
			return r.alerts
		},
		ClusterID: func() string { return "c1" },
		Posts:     prometheus.NewCounterVec(prometheus.CounterOpts{Name: "posts"}, []string{"result"}),
		Logger:    hclog.New(&hclog.LoggerOptions{Output: &r.logs}),
	}
	return r
}

// start runs the notifier until stop is called or the test ends.
func (r *receiver) start() (stop func()) {
	ctx, cancel := context.WithCancel(r.t.Context())
	var running sync.WaitGroup
	r.Transport = r
	running.Go(func() { r.Run(ctx) })
	synctest.Wait()
	return func() {
		cancel()
		running.Wait()
	}
}

// RoundTrip implements http.RoundTripper.
func (r *receiver) RoundTrip(req *http.Request) (*http.Response, error) {
	body, err := io.ReadAll(req.Body)
	if err != nil {
		return nil, err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.tries = append(r.tries, time.Now())
	if r.status == 0 {
		r.mu.Unlock()
		<-req.Context().Done()
		r.mu.Lock()
		return nil, req.Context().Err()
	}
	if r.status == http.StatusOK {
		var list []message
		if err := json.Unmarshal(body, &list); err != nil {
			r.t.Error(err)
		}
		for _, m := range list {
			state := "resolved"
			if m.EndsAt.After(time.Now()) {
				state = "firing"
			}
			if m.EndsAt.Before(m.StartsAt) {
				r.t.Errorf("from %s to %s, which Alertmanager refuses", m.StartsAt, m.EndsAt)
			}
			r.history = append(r.history, m.Labels["kind"]+" "+m.Labels["participant"]+" "+state)
		}
		r.bodies = append(r.bodies, string(body))
	}
	return &http.Response{Status: fmt.Sprint(r.status, " so"), StatusCode: r.status, Body: io.NopCloser(strings.NewReader("because")), Request: req}, nil
}

// set sets the response status and the active alerts.
func (r *receiver) set(status int, alerts ...*pb.Alert) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.status = status
	r.alerts = alerts
}

func (r *receiver) wants(history ...string) {
	r.t.Helper()
	synctest.Wait()
	r.mu.Lock()
	defer r.mu.Unlock()
	if !slices.Equal(r.history, history) {
		r.t.Errorf("posted %q, want %q", r.history, history)
	}
}

func undelivered(participant string, ids ...string) *pb.Alert {
	return &pb.Alert{
		Name: "undelivered", Severity: pb.Alert_WARNING, Source: "cluster", Participant: participant, StartsAt: timestamppb.Now(),
		Summary: "participant " + participant + " has not applied decisions", Action: "start it",
		Transactions: ids, Count: uint64(len(ids)), Retries: 20,
	}
}

func TestPostedRepeatedAndResolved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newReceiver(t)
		r.start()
		time.Sleep(10 * time.Second)
		r.wants()
		r.set(http.StatusOK, undelivered("seats", "a"))
		time.Sleep(checkEvery)
		r.wants("undelivered seats firing")
		r.set(http.StatusOK, undelivered("seats", "a", "b"))
		time.Sleep(DefaultRepeat - checkEvery)
		r.wants("undelivered seats firing")
		time.Sleep(checkEvery)
		r.wants("undelivered seats firing", "undelivered seats firing")
		if !strings.Contains(r.bodies[1], `"transactions":"a, b"`) {
			t.Errorf("repeated as %s", r.bodies[1])
		}
		r.set(http.StatusOK)
		time.Sleep(24 * time.Hour)
		r.wants("undelivered seats firing", "undelivered seats firing", "undelivered seats resolved")
		if taken := testutil.ToFloat64(r.Posts.WithLabelValues("taken")); taken != 3 {
			t.Errorf("%v POSTs counted", taken)
		}
	})
}

// The body matches Alertmanager's POST /api/v2/alerts byte for byte.
func TestBody(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // time begins at 2000-01-01
		r := newReceiver(t)
		disk := &pb.Alert{
			Name: "disk_reserve", Severity: pb.Alert_CRITICAL, Source: "node/n2", StartsAt: timestamppb.New(time.Now().Add(time.Hour)),
			Summary: "the disk has 1 % left", Action: "free disk space",
		}
		r.set(http.StatusOK, undelivered("seats", "b-1", "b-2"), disk)
		r.start()
		const want = `[{"labels":{"alertname":"concordat_undelivered","cluster":"c1","kind":"undelivered","participant":"seats","severity":"warning"},` +
			`"annotations":{"action":"start it","count":"2",` +
			`"description":"participant seats has not applied decisions. Transactions: 2, the oldest are b-1, b-2. What to do: start it.",` +
			`"retries":"20","summary":"participant seats has not applied decisions","transactions":"b-1, b-2"},` +
			`"startsAt":"2000-01-01T00:00:00Z","endsAt":"2000-01-01T00:04:00Z","generatorURL":"http://n1:7080/"},` +
			`{"labels":{"alertname":"concordat_disk_reserve","cluster":"c1","kind":"disk_reserve","node":"n2","severity":"critical"},` +
			`"annotations":{"action":"free disk space","count":"0","description":"the disk has 1 % left. What to do: free disk space.",` +
			`"retries":"0","summary":"the disk has 1 % left","transactions":""},` +
			`"startsAt":"2000-01-01T00:00:00Z","endsAt":"2000-01-01T00:04:00Z","generatorURL":"http://n1:7080/"}]`
		if len(r.bodies) != 1 || r.bodies[0] != want {
			t.Errorf("got  %s\nwant %s", r.bodies, want)
		}
	})
}

// A failing receiver is retried and logged once. After it recovers, it gets the alerts that are still active.
func TestReceiverFailsAndRecovers(t *testing.T) {
	for _, status := range []int{0, 307, 404, 503} {
		t.Run(fmt.Sprint(status), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newReceiver(t)
				r.start()
				r.set(status, undelivered("seats", "a"), undelivered("payments", "a"))
				time.Sleep(10*time.Minute + checkEvery/2)
				r.set(status, undelivered("seats", "a"))
				if n := len(r.tries); n < 50 || n > 121 {
					t.Errorf("%d tries in 10 minutes", n)
				}
				r.set(http.StatusOK, undelivered("seats", "a"))
				time.Sleep(postTimeout + retryAfter)
				r.wants("undelivered seats firing")
				logs := r.logs.String()
				if strings.Count(logs, "[WARN]") != 1 || strings.Count(logs, "accepts alerts again") != 1 || strings.Contains(logs, "secret") {
					t.Errorf("logged\n%s", logs)
				}
			})
		})
	}
}

// An alert that has expired at the receiver is not posted as resolved.
func TestReceiverFailsUntilTheAlertExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newReceiver(t)
		r.set(http.StatusOK, undelivered("seats", "a"))
		r.start()
		r.set(http.StatusServiceUnavailable)
		time.Sleep(expiry*DefaultRepeat + checkEvery)
		r.set(http.StatusOK)
		time.Sleep(time.Hour)
		r.wants("undelivered seats firing")
	})
}

// A deposed leader does not resolve its alerts. The next leader posts the same labels.
func TestNextNotifierContinues(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newReceiver(t)
		r.set(http.StatusOK, undelivered("seats", "a"))
		stop := r.start()
		stop()
		r.wants("undelivered seats firing")
		time.Sleep(time.Minute)
		r.set(http.StatusOK, undelivered("seats", "a", "b"))
		r.start()
		r.wants("undelivered seats firing", "undelivered seats firing")
		labels := func(body string) string { return body[:strings.Index(body, `"annotations"`)] }
		if labels(r.bodies[0]) != labels(r.bodies[1]) {
			t.Errorf("labels differ: %s", r.bodies)
		}
	})
}

func TestRunExitsDuringBlockedPost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newReceiver(t)
		r.set(0, undelivered("seats", "a"))
		stop := r.start()
		began := time.Now()
		stop()
		if took := time.Since(began); took != 0 || r.logs.Len() != 0 {
			t.Errorf("ended after %s, logged\n%s", took, &r.logs)
		}
	})
}

func TestManyAlertsInSeveralPosts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newReceiver(t)
		var alerts []*pb.Alert
		for i := range 250 {
			alerts = append(alerts, undelivered(fmt.Sprint("p-", i)))
		}
		r.set(http.StatusOK, alerts...)
		r.start()
		if len(r.bodies) != 3 || len(r.history) != 250 {
			t.Errorf("%d alerts in %d POSTs", len(r.history), len(r.bodies))
		}
	})
}

// Over a real connection: credentials are sent, and a redirect is not followed.
func TestRunOverHTTP(t *testing.T) {
	r := newReceiver(t)
	r.set(http.StatusOK, undelivered("seats", "a"))
	got := make(chan *http.Request, 10)
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		got <- req
		http.Redirect(w, req, "/elsewhere", http.StatusFound)
	}))
	defer s.Close()
	r.URL = strings.Replace(s.URL, "http://", "http://ann:secret@", 1) + "/hook?key=secret"
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { r.Run(ctx) })
	req := <-got
	if user, password, _ := req.BasicAuth(); req.Method != http.MethodPost || user != "ann" || password != "secret" || req.URL.RawQuery != "key=secret" {
		t.Errorf("%s %s of %s", req.Method, req.URL, user)
	}
	for testutil.ToFloat64(r.Posts.WithLabelValues("failed")) == 0 {
		time.Sleep(time.Millisecond)
	}
	cancel()
	running.Wait()
	if len(got) != 0 || strings.Contains(r.logs.String(), "secret") {
		t.Errorf("%d extra requests; logged\n%s", len(got), &r.logs)
	}
}

func TestCheckWebhook(t *testing.T) {
	for _, raw := range []string{
		"", "alertmanager:9093", "ftp://alertmanager/api", "http://", "http:///api/v2/alerts", "http://ann:secret@[::1", "://", "http://a b/",
	} {
		if err := CheckWebhook("--alert-webhook", raw); err == nil || strings.Contains(err.Error(), "secret") || !strings.Contains(err.Error(), "--alert-webhook") {
			t.Errorf("%q: %v", raw, err)
		}
	}
	if err := CheckWebhook("url", "https://ann:secret@alertmanager:9093/api/v2/alerts"); err != nil {
		t.Error(err)
	}
}

func TestCheckRepeat(t *testing.T) {
	for d, ok := range map[time.Duration]bool{0: false, minRepeat - 1: false, minRepeat: true, DefaultRepeat: true, maxRepeat: true, maxRepeat + 1: false} {
		if err := CheckRepeat("repeat", d); (err == nil) != ok {
			t.Errorf("%s: %v", d, err)
		}
	}
}
