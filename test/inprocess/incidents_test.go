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
	"testing"
	"time"

	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// ending is how a transaction ends, in the form in which the libraries report it.
type ending struct {
	failure pb.Report_Failure
	calls   []uint32 // their statuses; 0 for no answer

	commits      bool // through the cluster, perhaps after the failure
	needsNoNodes bool // it is read-only, or commits in one phase
}

var (
	committed   = ending{commits: true}
	serviceDown = ending{failure: pb.Report_UNAVAILABLE, calls: []uint32{0}}
)

func declined(calls ...uint32) ending {
	return ending{failure: pb.Report_APPLICATION_ERROR, calls: calls}
}

// traffic returns the ending of a caller's transaction number n, at a time since the incident began.
type traffic func(caller string, n int, at time.Duration) ending

func always(e ending) traffic { return func(string, int, time.Duration) ending { return e } }

// rarely gives 3 % of the transactions the first ending.
func rarely(rare, usual ending) traffic {
	return func(_ string, n int, _ time.Duration) ending {
		if n%33 == 0 {
			return rare
		}
		return usual
	}
}

// downFor fails all transactions at the start of each period.
func downFor(outage, period time.Duration) traffic {
	return func(_ string, _ int, at time.Duration) ending {
		if at%period < outage {
			return serviceDown
		}
		return committed
	}
}

const (
	incidentLength = 3 * time.Minute
	// The leader fails after the alerts have fired, and early enough for the next one to raise them again.
	leaderFailsAt = 80 * time.Second

	warning, outageOfShop, outageOfWeb = "failing_transactions", "outage client/shop", "outage client/web"
)

// span has the latest times, since the incident began, at which an alert may fire and resolve.
type span struct{ fires, resolves time.Duration }

// At one transaction a second, ten faults and --alert-after take 40 s. A warning needs 180 transactions to resolve.
var (
	promptWarning = span{45 * time.Second, incidentLength + 185*time.Second}
	promptOutage  = span{45 * time.Second, incidentLength + 65*time.Second}
	bothAlerts    = map[string]span{warning: promptWarning, outageOfShop: promptOutage}
)

// These two incidents need more than one caller or node.
const (
	twoCallers     = "two callers fail in turn"
	rollingRestart = "the nodes restart one after another"
)

var incidents = []struct {
	name    string
	traffic traffic
	alerts  map[string]span
}{
	{"a service is down", always(serviceDown), bothAlerts},
	{"a service hangs until a proxy cancels the request", always(ending{failure: pb.Report_CANCELED, calls: []uint32{200, 0}}), bothAlerts},
	{"a service answers 500", always(declined(200, 500)), bothAlerts},
	{"a service is in a crash loop", downFor(10*time.Second, 25*time.Second), map[string]span{warning: {65 * time.Second, promptWarning.resolves}}},
	{"the caller has invalid SQL", always(ending{failure: pb.Report_INVALID_SQL}), bothAlerts},
	{"the caller panics", always(ending{failure: pb.Report_PANIC}), bothAlerts},
	{
		twoCallers,
		func(caller string, _ int, at time.Duration) ending {
			if isFirstHalf := at < incidentLength/2; isFirstHalf == (caller == "shop") {
				return serviceDown
			}
			return committed
		},
		map[string]span{warning: promptWarning, outageOfShop: promptOutage, outageOfWeb: {incidentLength/2 + promptOutage.fires, promptOutage.resolves}},
	},

	{"a sale is sold out", rarely(serviceDown, declined(409)), nil},
	{"a decline ends the calls beside it", always(declined(402, 0)), nil},
	{"retries resolve conflicts", always(ending{failure: pb.Report_DEADLOCK, commits: true}), nil},
	{"a service restarts one instance after another", downFor(2*time.Second, time.Minute), nil},
	{rollingRestart, always(committed), nil},
	{"a few users cancel", rarely(ending{failure: pb.Report_CANCELED, calls: []uint32{0}}, committed), nil},
	{"gRPC and Dubbo services decline", always(declined(404)), nil}, // sdk/testdata has the statuses of such calls
	{"the transactions need no nodes", rarely(serviceDown, ending{needsNoNodes: true}), nil},
}

func TestIncidents(t *testing.T) { playIncidents(t, time.Second) }
func TestIncidentsAtAHighRate(t *testing.T) {
	testgroup.Slow(t)
	playIncidents(t, 100*time.Millisecond)
}

// playIncidents plays each incident to a cluster, with one transaction in each interval, and watches what Alertmanager would
// show. deploy/prometheus has the tests of the corresponding rules.
func playIncidents(t *testing.T, interval time.Duration) {
	t.Parallel()
	for _, incident := range incidents {
		for _, changesLeader := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/change of leader %t", incident.name, changesLeader), func(t *testing.T) {
				t.Parallel()
				inVirtualTime(t, func(t *testing.T) {
					restartsAll := incident.name == rollingRestart
					p := newPlayer(t, interval, incident.name == twoCallers, changesLeader || restartsAll)

					p.play(incident.traffic, leaderFailsAt)
					if changesLeader {
						p.restartNode(p.leader())
					}
					if restartsAll {
						p.restartNodes(incident.traffic)
					}
					p.play(incident.traffic, incidentLength)

					for p.alertmanager.isFiring() && p.elapsed() < 2*promptWarning.resolves {
						p.play(always(committed), p.elapsed()+time.Second)
					}
					p.wantAlerts(incident.alerts)
				})
			})
		}
	}
}

// player sends the traffic of an incident.
type player struct {
	*testEnv
	alertmanager *alertmanager
	interval     time.Duration
	began        time.Time

	callers   map[string]pb.CoordinatorClient
	successes map[string]uint32 // that each caller has yet to report
	sent      int
}

func newPlayer(t *testing.T, interval time.Duration, hasTwoCallers, needsThreeNodes bool) *player {
	p := &player{
		alertmanager: &alertmanager{periods: map[string][]period{}}, interval: interval,
		callers: map[string]pb.CoordinatorClient{"shop": nil}, successes: map[string]uint32{},
	}
	if hasTwoCallers {
		p.callers["web"] = nil
	}

	o := options{nodes: 1, node: func(c *node.Config) {
		c.AlertAfter = 30 * time.Second
		c.AlertWebhook = receiverURL
		c.AlertRepeat = 5 * time.Second // four repetitions are over before a new leader has seen enough faults
		c.AlertTransport = p.alertmanager
	}}
	if needsThreeNodes {
		o.nodes = 3
	}
	p.testEnv = newEnv(t, o, "seats")
	p.connect()
	p.began = time.Now()
	return p
}

func (p *player) connect() {
	for name := range p.callers {
		p.callers[name] = p.tenant(name, p.leader())
	}
}

func (p *player) elapsed() time.Duration { return time.Since(p.began) }

func (p *player) restartNode(i int) {
	p.crashNode(i)
	p.leader(i)
	p.startNodes()
	p.connect()
}

func (p *player) restartNodes(traffic traffic) {
	for i := range p.members {
		p.restartNode(i)
		p.play(traffic, p.elapsed()+20*time.Second)
	}
}

// play sends transactions until a time since the incident began.
func (p *player) play(traffic traffic, until time.Duration) {
	for p.elapsed() < until {
		next := time.Now().Add(p.interval)
		p.sent++
		for caller := range p.callers {
			p.end(caller, traffic(caller, p.sent, p.elapsed()))
		}
		elapse(time.Until(next))
	}
}

func (p *player) end(caller string, e ending) {
	const name = "checkout"
	if e.needsNoNodes {
		p.successes[caller]++
		return
	}

	report := &pb.Report{Name: name, Failure: e.failure, Successes: []*pb.Report_Count{{Name: name, Count: p.successes[caller]}}}
	p.successes[caller] = 0
	for _, status := range e.calls {
		report.Calls = append(report.Calls, &pb.Report_Call{Service: "payments", Status: status})
	}

	id := fmt.Sprint(caller, "-", p.sent)
	if !e.commits {
		p.must(p.report(p.callers[caller], id, report))
		return
	}
	req := request(id, pb.Wait_DECIDED, branch("seats", put(id, "taken")))
	req.Report = report
	_, err := p.callers[caller].Submit(p.ctx(), req)
	p.must(err)
}

func (p *player) wantAlerts(want map[string]span) {
	a := p.alertmanager
	a.mu.Lock()
	defer a.mu.Unlock()

	if got := slices.Sorted(maps.Keys(a.periods)); !slices.Equal(got, slices.Sorted(maps.Keys(want))) {
		p.t.Fatalf("the alerts are %q, want %v", got, want)
	}
	for name, periods := range a.periods {
		got := span{periods[0].from.Sub(p.began), periods[0].until.Sub(p.began)}
		if len(periods) != 1 || got.fires > want[name].fires || got.resolves > want[name].resolves {
			p.t.Errorf("%s has %d periods. The first is %v, want at most %v", name, len(periods), got, want[name])
		}
		if endsEarly := name == outageOfShop && len(p.callers) == 2; !endsEarly && got.resolves < incidentLength {
			p.t.Errorf("%s resolved after %s, during its incident", name, got.resolves)
		}
	}
}

// alertmanager is a fake that records when each alert was active. An alert ends at the time in its latest post.
type alertmanager struct {
	mu      sync.Mutex
	periods map[string][]period // by kind and caller
}

type period struct{ from, until time.Time }

func (a *alertmanager) RoundTrip(req *http.Request) (*http.Response, error) {
	defer req.Body.Close()
	var posted []postedAlert
	if err := json.NewDecoder(req.Body).Decode(&posted); err != nil {
		return nil, err
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	for _, alert := range posted {
		name := strings.TrimSpace(alert.Labels["kind"] + " " + alert.Labels["caller"])
		periods := a.periods[name]
		if isNew := len(periods) == 0 || periods[len(periods)-1].until.Before(time.Now()); isNew {
			periods = append(periods, period{from: time.Now()})
		}
		periods[len(periods)-1].until = alert.EndsAt
		a.periods[name] = periods
	}
	return httptest.NewRecorder().Result(), nil
}

func (a *alertmanager) isFiring() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, periods := range a.periods {
		if periods[len(periods)-1].until.After(time.Now()) {
			return true
		}
	}
	return false
}
