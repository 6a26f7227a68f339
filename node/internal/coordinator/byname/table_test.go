package byname

import (
	"fmt"
	"math"
	"math/rand/v2"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/internal/ending"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const alertAfter = 30 * time.Second

var (
	checkout    = Key{"client/shop", "checkout"}
	unavailable = Cause{"UNAVAILABLE", "payments"}
)

type fixture struct {
	*Table
	t        testing.TB
	registry *prometheus.Registry
}

func newFixture(t testing.TB) fixture {
	registry := prometheus.NewRegistry()
	return fixture{New(metrics.New(registry)), t, registry}
}

func (f fixture) end(key Key, result ending.Result) {
	f.Add(Ending{Key: key, Result: result, Cause: unavailable, Duration: 20 * time.Millisecond, Count: 1})
}

// row returns the statistics of a key, or nil.
func (f fixture) row(key Key) *pb.NameStatistics {
	for _, s := range f.Statistics(alertAfter).GetNames() {
		if s.GetCaller() == key.Caller && s.GetName() == key.Name {
			return s
		}
	}
	return nil
}

// series counts the exported counters, histograms and gauges.
func (f fixture) series() (n int) {
	families, err := f.registry.Gather()
	if err != nil {
		f.t.Fatal(err)
	}
	for _, family := range families {
		if strings.HasPrefix(family.GetName(), "concordat_app_") {
			n += len(family.GetMetric())
		}
	}
	return n
}

// warning returns the alert failing_transactions, or nil.
func (f fixture) warning() *pb.Alert {
	for _, a := range f.Alerts(alertAfter) {
		if a.GetName() == alert.FailingTransactions {
			return a
		}
	}
	return nil
}

func (f fixture) isAlerting() bool { return f.warning() != nil }

func TestStatisticsCoverTheLastMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.Add(Ending{Key: checkout, Result: ending.Fault, Cause: Cause{Kind: "DEADLOCK"}, Count: 50})
		time.Sleep(2 * time.Minute)

		for i := range 100 {
			f.Add(Ending{Key: checkout, Result: ending.Commit, Duration: time.Duration(i+1) * 10 * time.Millisecond, Count: 1})
			time.Sleep(500 * time.Millisecond)
		}
		f.Add(Ending{Key: checkout, Result: ending.Rollback, Count: 7})
		f.Add(Ending{Key: checkout, Result: ending.Fault, Cause: Cause{Kind: "DEADLOCK"}, Count: 2})
		f.Add(Ending{Key: checkout, Result: ending.Fault, Cause: unavailable, Count: 3})

		s := f.row(checkout)
		isNear := func(got, want float64) bool { return math.Abs(got/want-1) < 0.1 }
		if s.GetCommits() != 100 || s.GetRollbacks() != 7 || s.GetFaults() != 5 || (Cause{s.GetCause(), s.GetDependency()}) != unavailable ||
			!isNear(s.GetP50Seconds(), 0.5) || !isNear(s.GetP99Seconds(), 0.99) {
			t.Errorf("got %v", s)
		}

		time.Sleep(70 * time.Second)
		if s := f.row(checkout); s.GetCommits()+s.GetFaults() > 0 || s.P50Seconds != nil || s.GetCause() != "" ||
			s.GetLastResult() != "fault" || time.Since(s.GetLastEndedAt().AsTime()) != 70*time.Second {
			t.Errorf("after an idle minute, got %v", s)
		}

		// Another leader may have seen later transactions.
		if f.ResetRecent(); f.row(checkout) != nil {
			t.Error("a name from an earlier leadership is listed")
		}
	})
}

func TestRecoveryNeedsTransactionsThatWork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		for range 60 {
			f.end(checkout, ending.Fault)
			time.Sleep(time.Second)
		}
		time.Sleep(2 * time.Minute)
		if s := f.row(checkout); !s.GetFailing() || s.GetRecovering() {
			t.Errorf("without traffic, got %v", s)
		}

		f.end(checkout, ending.Commit)
		if s := f.row(checkout); !s.GetFailing() || !s.GetRecovering() {
			t.Errorf("after a commit, got %v", s)
		}
	})
}

func TestNamesAreBounded(t *testing.T) {
	heap := func() int {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int(m.HeapAlloc)
	}

	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.end(checkout, ending.Commit)

		// One caller sends ever new names, services and durations.
		before := heap()
		for i := range 200_000 {
			name := fmt.Sprintf("%0100d", i)
			if i >= 100_000 {
				name = fmt.Sprintf("%0100d", i%maxNamesPerCaller)
			}
			cause := Cause{"UNAVAILABLE", fmt.Sprint("service-", i)}
			f.Add(Ending{Key: Key{"client/greedy", name}, Result: ending.Fault, Cause: cause, Duration: time.Duration(i) * time.Millisecond, Count: 1})
		}
		const seriesOfName = 4 + maxDependencies + 1
		if grown, series := heap()-before, f.series(); grown > 10<<20 || series > (maxNamesPerCaller+2)*seriesOfName {
			t.Errorf("the table has grown by %d bytes, to %d series", grown, series)
		} else {
			t.Logf("%d KiB, %d series", grown>>10, series)
		}
		if excess := f.row(Key{"client/greedy", Other}).GetFaults(); excess != 100_000-maxNamesPerCaller {
			t.Errorf("%d transactions are counted as %s", excess, Other)
		}

		refund, submitted := Key{checkout.Caller, "refund"}, Key{"client/greedy", ending.Submitted}
		f.end(refund, ending.Commit)
		f.end(submitted, ending.Commit)
		if f.row(checkout) == nil || f.row(refund) == nil || f.row(submitted) == nil {
			t.Error("the excess has taken the place of another caller's name, or of a fixed one")
		}

		// Many callers fill the table.
		for i := range 10_000 {
			f.end(Key{fmt.Sprint("client/", i), "new"}, ending.Commit)
		}
		abandoned := Key{Unknown, Abandoned}
		f.end(abandoned, ending.Fault)
		if rows := len(f.Statistics(alertAfter).GetNames()); rows != maxNames+2 || f.row(Key{Other, Other}) == nil || f.row(abandoned) == nil {
			t.Errorf("the table has %d rows", rows)
		}

		// Idle names and causes free their places.
		f.end(checkout, ending.Fault)
		time.Sleep(idleAfter)
		f.end(checkout, ending.Commit)
		time.Sleep(time.Second)
		f.ForgetIdle()
		f.end(Key{"client/greedy", "modest"}, ending.Commit)
		if series := f.series(); series != 2*4 || f.row(checkout) == nil || f.row(Key{"client/greedy", "modest"}) == nil {
			t.Errorf("after an idle hour, there are %d series: %v", series, f.Statistics(alertAfter))
		}
	})
}

// The alert depends on the share of faults, and not on the rate of transactions.
func TestAlertFollowsTheShareOfFaults(t *testing.T) {
	for _, interval := range []time.Duration{10 * time.Second, time.Second, 10 * time.Millisecond} {
		for _, test := range []struct {
			share  float64
			result ending.Result
			fires  bool
		}{{0.02, ending.Fault, false}, {0.2, ending.Fault, true}, {0.4, ending.Fault, true}, {1, ending.Fault, true}, {0.4, ending.Rollback, false}, {1, ending.Rollback, false}} {
			t.Run(fmt.Sprint(interval, test), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					f := newFixture(t)
					random := rand.New(rand.NewPCG(1, 2))
					changes, was := 0, false
					run := func(transactions int, share float64) {
						for range transactions {
							result := ending.Commit
							if random.Float64() < share {
								result = test.result
							}
							f.end(checkout, result)
							time.Sleep(interval)

							if is := f.isAlerting(); is != was {
								changes, was = changes+1, is
							}
						}
					}

					if run(6000, test.share); was != test.fires || changes > 1 {
						t.Fatalf("the alert has changed %d times, and fires: %t", changes, was)
					}
					if run(max(int(nameWeight*maxFaults), int(calm/interval)+1), 0); was {
						t.Error("the alert has outlived its cause")
					}
				})
			})
		}
	}
}

func TestAlertSeesClustersOfFaults(t *testing.T) {
	for outage, fires := range map[time.Duration]bool{10 * time.Second: true, 200 * time.Millisecond: false} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t)
			const period, interval = 25 * time.Second, 10 * time.Millisecond
			for elapsed := time.Duration(0); elapsed < 10*period; elapsed += interval {
				if elapsed%period < outage {
					f.end(checkout, ending.Fault)
				} else {
					f.end(checkout, ending.Commit)
				}
				time.Sleep(interval)

				if elapsed > 3*period && f.isAlerting() != fires {
					t.Fatalf("with an outage of %s in every %s, the alert fires after %s: %t", outage, period, elapsed, !fires)
				}
			}
		})
	}
}

func TestAlertEndsWithoutTraffic(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		failForAMinute := func(key Key) {
			for range 60 {
				f.end(key, ending.Fault)
				time.Sleep(time.Second)
			}
		}

		f.Add(Ending{Key: checkout, Result: ending.Fault, Count: 1000})
		failForAMinute(Key{Unknown, Abandoned})
		if f.isAlerting() {
			t.Error("one burst, or abandoned runs, have raised the alert")
		}

		for name, end := range map[string]func(){"silence": func() { time.Sleep(silence) }, "a change of leader": f.ResetRecent} {
			failForAMinute(checkout)
			wasAlerting := f.isAlerting()
			if end(); !wasAlerting || f.isAlerting() {
				t.Errorf("%s did not end the alert, or it never fired: %t", name, wasAlerting)
			}
		}
	})
}

func TestAlertQuotesAFewNames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		for range 60 {
			for i := range 8 {
				f.end(Key{"client/shop", fmt.Sprintf(`%d"; and`, i)}, ending.Fault)
			}
			time.Sleep(time.Second)
			f.end(Key{"client/later", "pay"}, ending.Fault)
		}

		summary := f.warning().GetSummary()
		const first = `""0"; and"" of client/shop has 60 faults in 60 transactions, most recently UNAVAILABLE at "payments"; `
		if !strings.Contains(summary, first) || !strings.Contains(summary, "client/later") || !strings.HasSuffix(summary, "; and 4 more") {
			t.Error(summary)
		}
	})
}

// An operator copies a name from the alert into a search.
func TestAlertShowsANameAsTyped(t *testing.T) {
	for name, want := range map[string]string{
		`say "hi" & 'bye' \ ok`: `""say "hi" & 'bye' \ ok""`,
		`a"" of client/other`:   `"""a"" of client/other"""`,
		`Shop\Checkout`:         `"Shop\Checkout"`,
		"pay":                   `"pay"`,
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t)
			for range 60 {
				f.end(Key{"client/shop", name}, ending.Fault)
				time.Sleep(time.Second)
			}
			if summary := f.warning().GetSummary(); !strings.Contains(summary, ": "+want+" of client/shop has") {
				t.Error(summary)
			}
		})
	}
}

// BenchmarkAdd measures what the table costs the leader for each transaction.
func BenchmarkAdd(b *testing.B) {
	f := newFixture(b)
	for i := range maxNamesPerCaller / 2 {
		f.end(Key{checkout.Caller, fmt.Sprint(i)}, ending.Commit)
	}
	for b.Loop() {
		f.end(checkout, ending.Commit)
	}
}
