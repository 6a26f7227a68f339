package console

import (
	"context"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"golang.org/x/time/rate"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

var window = flag.Duration("cost", 0, "measure each view for this long")

const (
	transactionsPerSecond = 2000
	// inDoubt is the most transactions that a node lets wait for one unreachable participant.
	inDoubt = 2000
	// openPages lifts the cost at the node above the variation of its idle time, which is several ms/s.
	openPages = 5
)

// TestCost measures the browser while the cluster runs 2,000 transactions a second. It then measures the leader,
// which also serves the page, without that load: its noise would hide the difference. By then it has thousands of
// finished and unfinished transactions.
func TestCost(t *testing.T) {
	if *window == 0 {
		t.Skip("run make bench PARTS=console-cost")
	}
	f := start(t, localcluster.Config{})
	leader := f.MustLead()
	p := f.openNode(leader, "operator/ann")
	commits, stop := f.load()
	eventually.True(t, "10,000 transactions commit", func() bool { return commits.Load() > 10_000 })
	for _, view := range []string{"overview", "transactions"} {
		p.visit(view)
		p.fillCharts()
		rates := perSecond(p.cpuSeconds, func() float64 { return float64(commits.Load()) })
		var heap struct {
			Total float64 `json:"totalSize"`
		}
		p.call("Runtime.getHeapUsage", object{}, &heap)
		t.Logf("browser, %s: %.0f transactions/s, %.1f%% of a core, heap %.1f MiB", view, rates[1], 100*rates[0], heap.Total/(1<<20))
		if rates[0] >= 0.25 || heap.Total >= 100<<20 || rates[1] < 0.98*transactionsPerSecond {
			t.Errorf("want less than 25%% and 100 MiB at %d transactions/s", transactionsPerSecond)
		}
	}
	stop()

	f.leaveManyInDoubt()
	nodeMS := func() float64 { return cpuMS(leader.PID()) }
	p.do(chromedp.Navigate("about:blank"))
	perSecond() // the nodes and participants clean up after the load
	idle := perSecond(nodeMS)[0]
	t.Logf("leader with %d finished transactions, %d in doubt and no page: %.1f ms/s", commits.Load(), inDoubt, idle)
	p.do(chromedp.Navigate(f.URL(leader)))
	pages := []*page{p}
	for len(pages) < openPages {
		pages = append(pages, f.openNode(leader, "operator/ann"))
	}
	for _, view := range []string{"overview", "transactions", "transaction?id=stuck", "participant?name=seats"} {
		for _, p := range pages {
			p.visit(view)
		}
		cost := (perSecond(nodeMS)[0] - idle) / openPages
		if t.Logf("leader, %s: %.1f ms/s for each page", view, cost); cost >= 10 {
			t.Error("want less than 10 ms/s")
		} else if cost < -1 {
			t.Error("the leader's own work varies too much for this measurement")
		}
	}
}

// fillCharts repeats the latest samples until they cover five minutes.
func (p *page) fillCharts() {
	eval[bool](p, `import('./cluster.js').then(({cluster}) => (window.cluster = cluster, true))`)
	p.until(`cluster.samples.at(-1).commits > 0`)
	eval[bool](p, `cluster.samples = Array.from({length: 300}, (_, i) =>
		({...cluster.samples.at(-1 - i %% cluster.samples.length), time: Date.now() - 1000 * i})).reverse(), true`)
}

// leaveManyInDoubt leaves "stuck" and inDoubt other transactions waiting for payments.
func (f fixture) leaveManyInDoubt() {
	f.leaveInDoubt("stuck")
	var clients sync.WaitGroup
	for range inDoubt / 10 {
		clients.Go(func() {
			for range 10 {
				_, _ = f.Client.Submit(f.t.Context(), &pb.SubmitRequest{
					Branches: []*pb.Branch{put("payments", "a")}, Timeout: durationpb.New(100 * time.Millisecond),
				})
			}
		})
	}
	clients.Wait()
	statistics, err := f.Client.Statistics(f.t.Context(), f.MustLead().RPC)
	if statistics.GetInDoubt() < inDoubt {
		f.t.Fatalf("%d transactions are in doubt: %v", statistics.GetInDoubt(), err)
	}
}

// load commits transactionsPerSecond until stop.
func (f fixture) load() (commits *atomic.Int64, stop func()) {
	commits = new(atomic.Int64)
	ctx, cancel := context.WithCancel(f.t.Context())
	pace := rate.NewLimiter(transactionsPerSecond, transactionsPerSecond/4)
	var clients sync.WaitGroup
	for i := range 128 {
		clients.Go(func() {
			for pace.Wait(ctx) == nil {
				resp, _ := f.Client.Submit(f.t.Context(), &pb.SubmitRequest{Branches: []*pb.Branch{put("seats", fmt.Sprint(i))}})
				if resp.GetOutcome() == pb.Outcome_COMMIT {
					commits.Add(1)
				}
			}
		})
	}
	return commits, func() {
		cancel()
		clients.Wait()
	}
}

// perSecond returns the rate of each counter over one window.
func perSecond(counters ...func() float64) (rates []float64) {
	began := time.Now()
	for _, counter := range counters {
		rates = append(rates, counter())
	}
	time.Sleep(*window) // paces the measurement
	for i, counter := range counters {
		rates[i] = (counter() - rates[i]) / time.Since(began).Seconds()
	}
	return rates
}

// cpuSeconds returns the processor time of all processes of the browser.
func (p *page) cpuSeconds() (sum float64) {
	var info struct {
		Processes []struct {
			Seconds float64 `json:"cpuTime"`
		} `json:"processInfo"`
	}
	must(p, chromedp.FromContext(p.ctx).Browser.Call(p.ctx, "SystemInfo.getProcessInfo", object{}, &info))
	for _, process := range info.Processes {
		sum += process.Seconds
	}
	return sum
}

// cpuMS returns the processor time of a process. It panics without Linux's scheduler statistics.
func cpuMS(pid int) (sum float64) {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/schedstat", pid))
	for _, path := range threads {
		var ns float64
		text, _ := os.ReadFile(path) // empty if the thread has exited
		_, _ = fmt.Sscan(string(text), &ns)
		sum += ns / 1e6
	}
	if sum == 0 {
		panic("/proc has no schedstat")
	}
	return sum
}
