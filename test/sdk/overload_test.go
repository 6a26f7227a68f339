package sdk

import (
	"context"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

var overload = flag.Bool("overload", false, "run TestOverload, which takes minutes and needs an idle machine")

// A small pool and a slow statement set the capacity, so the result does not depend on the speed of the machine.
const (
	seatsPool    = 4
	paymentsPool = 8
	seatTime     = 200 * time.Millisecond

	promptCommit = 2 * time.Second
	maxRecovery  = 20 * time.Second
)

// agency is a caller and a service. A booking calls the service twice: for a payment in database a, and for a seat in b.
type agency struct {
	*C
	service  *App
	capacity float64 // bookings per second in a closed loop

	running   sync.WaitGroup // all traffic
	lastID    atomic.Int64
	committed sync.Map // by id; bookings with an unknown outcome are missing
}

// An incident lasts until it returns. Meanwhile, bookings keep arriving at half of the capacity.
type incident struct {
	name string
	run  func(s *agency, normal *traffic)
}

var incidents = []incident{
	{"spike", func(s *agency, _ *traffic) { s.offerFor(10*time.Second, 3.5, s.booking) }},
	{"spike without retries", func(s *agency, normal *traffic) {
		once := func(id int64) Step { return s.booking(id).With("max_retries", 0) }
		normal.switchTo(once)
		s.offerFor(10*time.Second, 3.5, once)
	}},
	{"hot row", func(s *agency, normal *traffic) {
		// Each update keeps the row locked for as long as it takes the whole pool to serve one booking.
		s.B.Do(s, "INSERT INTO accounts VALUES (-1, 0)")
		hot := func(id int64) Step { return s.bookingWith(id, Add("b", -1, 1), s.work(seatTime/seatsPool)) }
		normal.switchTo(hot)
		s.offerFor(15*time.Second, 1.5, hot)
		normal.switchTo(s.booking)
	}},
	{"locked table", func(s *agency, _ *traffic) { s.B.Do(s, "LOCK accounts; SELECT pg_sleep(20)") }},
	{"hung service", func(s *agency, normal *traffic) {
		hang, resume := s.hang()
		normal.switchTo(func(id int64) Step { return s.bookingWith(id, hang, s.work(seatTime)) })
		unrelated := s.offerFor(15*time.Second, 0.2, func(int64) Step {
			return Retrying(s.service.Call(Insert("a", -s.lastID.Add(1), 0))).With("name", "unrelated")
		})
		unrelated.wait()
		resume()
		share := unrelated.shareWithin(promptCommit, time.Time{}, time.Now())
		s.Check(share == 1, "only %.2f of the unrelated transactions committed promptly", share)
	}},
	{"lost quorum", func(s *agency, _ *traffic) {
		lost := s.System.Nodes[:2]
		for _, n := range lost {
			s.Must(n.Kill())
		}
		<-time.After(20 * time.Second)
		for _, n := range lost {
			s.Must(n.Start())
		}
	}},

	// In these, a fifth of the bookings cannot commit. The others have the same name, and must not be throttled.
	{"hung tenant", func(s *agency, normal *traffic) {
		hang, resume := s.hang()
		defer resume()
		s.besideDoomed(normal, 0.9, hang)
	}},
	{"hung tenant with its own pool", func(s *agency, normal *traffic) {
		s.besideDoomed(normal, 0.9, Sleep(time.Second), s.Replies(409, exhausted))
	}},
	{"locked row", func(s *agency, normal *traffic) {
		row := s.Row("b")
		_, release := row.Hold()
		defer release()
		// The lock timeouts make the policy of all bookings short, so each runs its slow statement twice, which needs the whole pool.
		s.besideDoomed(normal, 0.7, row.Add(0))
	}},

	{"fixed workers", func(s *agency, _ *traffic) {
		commits, failures := s.closedLoop(10*seatsPool, 15*time.Second)
		s.Logf("each worker committed %d to %d bookings", slices.Min(commits), slices.Max(commits))
		s.Check(failures == 0, "%d bookings have starved", failures)
	}},
}

// After each incident, 80 % of new transactions must commit promptly again within maxRecovery (L18).
func TestOverload(t *testing.T) {
	if !*overload {
		t.Skip("run 'make soak PARTS=overload'")
	}
	for _, language := range languageNames() { // compilers must not run beside the load
		_, err := BuildApp(language)
		must(t, err)
	}

	for _, engine := range servers() {
		var tests []func()
		for _, language := range languageNames() {
			tests = append(tests, func() {
				t.Run(fmt.Sprint(engine, "/", language), func(t *testing.T) { testOverload(t, language, engine) })
			})
		}
		limited(*targets, tests)
	}
}

func testOverload(t *testing.T, language string, engine Engine) {
	in := install(t, 3, engine)
	a, b := in.databases[engine][0], in.databases[engine][1]
	pools := Pools{A: a.Pool(paymentsPool), B: b.Pool(seatsPool), Strict: a.Pool(1)}
	start := func() *App {
		return in.StartApp(t, language, Languages[language].Variants[0].Name, pools, "THREADS=1000")
	}
	target := &Target{System: in.System, App: start(), Engine: engine, A: a, B: b}
	s := &agency{C: &C{T: t, Target: target, Ctx: t.Context()}, service: start()}
	s.lastID.Store(firstBooking)
	s.measureCapacity()

	selected := incidents
	if !engine.IsPostgres() {
		selected = incidents[:1]
	}
	for _, k := range selected {
		t.Run(k.name, func(t *testing.T) {
			s.C = &C{T: t, Target: target, Ctx: t.Context()}
			normal := s.offer(0.5, s.booking)
			k.run(s, normal)
			s.awaitRecovery(normal)
			normal.stop()
			s.running.Wait()
		})
	}

	log, err := os.ReadFile(target.App.Log)
	must(t, err)
	if !strings.Contains(string(log), "limiting the concurrency of the transaction booking") {
		t.Error("the caller has never limited its concurrency")
	}
	in.Audit(t)
	s.audit(t)
}

// firstBooking is above the ids of the suite's rows.
const firstBooking = 1 << 30

func (s *agency) booking(id int64) Step { return s.bookingWith(id, s.work(seatTime)) }

// bookingWith returns a booking with the library's default options. It runs steps before it takes its seat.
func (s *agency) bookingWith(id int64, steps ...Step) Step {
	seat := append(slices.Clone(steps), Insert("b", id, 0))
	return Retrying(s.service.Call(Insert("a", id, 0)), s.service.Call(seat...)).With("name", "booking")
}

func (s *agency) work(d time.Duration) Step {
	return Query("b", fmt.Sprintf(s.Dialect("SELECT 0 FROM pg_sleep(%f)", "SELECT SLEEP(%f)"), d.Seconds()))
}

func (s *agency) hang() (_ Step, resume func()) {
	resumed := s.Event("the service has resumed")
	return s.Then(resumed.Wait), resumed.Set
}

// commit runs a transaction with a new id, and reports whether it has committed.
func (s *agency) commit(transaction func(id int64) Step) bool {
	id := s.lastID.Add(1)
	step := transaction(id)
	r, err := s.App.Post(context.Background(), "/run", nil, step)
	if err != nil {
		return false
	}

	result := verdict(r)
	s.Check(result != "overloaded" || r.Runs == 0, "a transaction was rejected after it had run: %v", r.Message)
	if step["name"] == "booking" && result != "unknown-outcome" {
		s.committed.Store(id, result == "ok")
	}
	return result == "ok"
}

// audit checks that both databases have the same bookings, and that they agree with what the caller has reported.
func (s *agency) audit(t *testing.T) {
	query := fmt.Sprint("SELECT id FROM accounts WHERE id > ", firstBooking, " ORDER BY id")
	payments, seats := s.A.Column(t, query), s.B.Column(t, query)
	if !slices.Equal(payments, seats) {
		t.Errorf("the %d payments differ from the %d seats", len(payments), len(seats))
	}
	for id, committed := range s.committed.Range {
		if slices.Contains(seats, fmt.Sprint(id)) != committed {
			t.Errorf("booking %d was reported as committed=%v, but the databases disagree", id, committed)
		}
	}
}

// closedLoop returns how many bookings each worker has committed in the given time, and how many have failed.
func (s *agency) closedLoop(workers int, length time.Duration) (commits []int, failures int64) {
	var failed atomic.Int64
	commits = make([]int, workers)
	end := time.Now().Add(length)
	Concurrently(workers, func(i int) {
		for time.Now().Before(end) {
			if !s.commit(s.booking) {
				failed.Add(1)
			} else if time.Now().Before(end) {
				commits[i]++
			}
		}
	})
	return commits, failed.Load()
}

// measureCapacity warms the applications up until the pool is their bottleneck, rather than a JIT compiler.
func (s *agency) measureCapacity() {
	const length = 5 * time.Second
	eventually.Within(s, 2*time.Minute, "the pool limits the throughput", func() bool {
		commits, _ := s.closedLoop(3*seatsPool, length)
		s.capacity = 0
		for _, n := range commits {
			s.capacity += float64(n) / length.Seconds()
		}
		s.Logf("the capacity is %.1f bookings a second", s.capacity)
		return s.capacity >= 0.75*seatsPool/seatTime.Seconds()
	})
}

// traffic is an open loop: its transactions start at a fixed rate, whether or not earlier ones have ended.
type traffic struct {
	stop, wait func()

	mu          sync.Mutex
	transaction func(id int64) Step
	arrivals    []*arrival
}

type arrival struct{ began, committed time.Time }

// offer starts traffic at a multiple of the capacity.
func (s *agency) offer(factor float64, transaction func(id int64) Step) *traffic {
	ctx, stop := context.WithCancel(s.Ctx)
	var running sync.WaitGroup
	tr := &traffic{stop: stop, wait: running.Wait, transaction: transaction}
	running.Go(func() {
		for range time.Tick(time.Duration(float64(time.Second) / (factor * s.capacity))) {
			if ctx.Err() != nil {
				return
			}
			running.Go(func() { tr.arrive(s) })
		}
	})
	s.running.Go(running.Wait)
	return tr
}

// offerFor returns when the last transaction has started.
func (s *agency) offerFor(length time.Duration, factor float64, transaction func(id int64) Step) *traffic {
	tr := s.offer(factor, transaction)
	<-time.After(length)
	tr.stop()
	return tr
}

func (tr *traffic) switchTo(transaction func(id int64) Step) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	tr.transaction = transaction
}

func (tr *traffic) arrive(s *agency) {
	a := &arrival{began: time.Now()}
	tr.mu.Lock()
	tr.arrivals = append(tr.arrivals, a)
	transaction := tr.transaction
	tr.mu.Unlock()

	if s.commit(transaction) {
		tr.mu.Lock()
		defer tr.mu.Unlock()
		a.committed = time.Now()
	}
}

// shareWithin returns the share of the transactions that began in an interval and committed within limit.
func (tr *traffic) shareWithin(limit time.Duration, from, to time.Time) float64 {
	tr.mu.Lock()
	defer tr.mu.Unlock()

	var began, committed float64
	for _, a := range tr.arrivals {
		if a.began.After(from) && a.began.Before(to) {
			began++
			if !a.committed.IsZero() && a.committed.Sub(a.began) <= limit {
				committed++
			}
		}
	}
	return committed / began
}

// besideDoomed adds bookings that run steps which keep them from committing, and checks the normal ones meanwhile.
func (s *agency) besideDoomed(normal *traffic, wanted float64, steps ...Step) {
	const length = 15 * time.Second
	began := time.Now()
	s.offerFor(length+promptCommit, 0.125, func(id int64) Step { return s.bookingWith(id, steps...) })

	share := normal.shareWithin(length, began, began.Add(length))
	s.Logf("%.2f of the other bookings committed", share)
	s.Check(share >= wanted, "want at least %v", wanted)
}

// awaitRecovery waits for three seconds in which 80 % of the new transactions commit promptly.
func (s *agency) awaitRecovery(normal *traffic) {
	ended := time.Now()
	for after := time.Duration(0); after <= maxRecovery; after += time.Second {
		from, to := ended.Add(after), ended.Add(after+3*time.Second)
		<-time.After(time.Until(to.Add(promptCommit)))
		if normal.shareWithin(promptCommit, from, to) >= 0.8 {
			s.Logf("recovered after %v", after)
			return
		}
	}
	s.Errorf("not recovered after %v", maxRecovery)
}
