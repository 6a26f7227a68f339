package postgres

import (
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/test/support/dbserver"
)

// BenchmarkBranch measures Prepare and Commit of a branch with one update.
func BenchmarkBranch(b *testing.B) {
	p := exclusiveServer(b, map[string]string{"max_connections": "200", "fsync": "on"})
	for _, clients := range []int{1, 16, 64} {
		b.Run(fmt.Sprint(clients), func(b *testing.B) { benchmarkBranch(b, p, clients) })
	}
}

// benchmarkBranch divides b.N branches among the clients and reports the CPU time of this process and the server.
func benchmarkBranch(b *testing.B, p *dbserver.Postgres, clients int) {
	_, s := openStoreOn(b, p, Options{MaxBranches: clients})
	var next atomic.Uint64
	var wg sync.WaitGroup
	// Warm up sessions and plans.
	warm := uint64(20 * clients)
	run := func(until uint64) {
		for client := range clients {
			wg.Go(func() {
				for n := next.Add(1); n <= until; n = next.Add(1) {
					w := work(fmt.Sprint("t", n), n, addOneNoResult(fmt.Sprint("k", client)))
					v, err := s.Prepare(b.Context(), w)
					if st, errCommit := s.Commit(b.Context(), w.Ref); errors.Join(err, errCommit) != nil || st != resource.Done {
						b.Error(v, err, st, errCommit)
						return
					}
				}
			})
		}
		wg.Wait()
	}
	run(warm)
	next.Store(warm)
	processes := p.Processes()
	agentCPU := ownCPU(b)
	serverCPU := cpu(b, processes...)
	start := time.Now()
	b.ResetTimer()
	run(warm + uint64(b.N))
	b.ReportMetric(float64(b.N)/time.Since(start).Seconds(), "branches/s")
	each := func(d time.Duration) float64 { return float64(d.Microseconds()) / float64(b.N) }
	b.ReportMetric(each(ownCPU(b)-agentCPU), "cpu-us/op")
	b.ReportMetric(each(cpu(b, processes...)-serverCPU), "server-cpu-us/op")
}

// BenchmarkApplicationBranch reports the server's CPU time for a branch that its caller commits and the agent confirms
// and cleans up, as a multiple of two-phase commit by hand.
func BenchmarkApplicationBranch(b *testing.B) {
	p := exclusiveServer(b, map[string]string{"fsync": "on"})
	f, s := openStoreOn(b, p, Options{})
	a := app{b, f.direct()}
	const size = 32 // branches in one message of the leader
	const update = "UPDATE counts SET n = n + 1 WHERE key = 'k'"
	a.do(sqlAdd("k"))
	byHand := func() {
		for range size {
			a.do("BEGIN", update, "PREPARE TRANSACTION 'hand'", "COMMIT PREPARED 'hand'")
		}
	}
	branches := func() {
		var decisions []sqldb.ApplicationDecision
		for range size {
			a.do("BEGIN; "+sqlBegin(newRun(), false), update)
			branch := a.prepare()
			a.do("COMMIT PREPARED '" + branch.Name + "'")
			decisions = append(decisions, commitOf(branch))
		}
		_, err := s.SettleApplications(b.Context(), decisions)
		must(b, err)
		markers, err := branchesOf(s.Markers(b.Context(), "", 1000))
		must(b, errors.Join(err, s.DeleteMarkers(b.Context(), markers)))
	}
	branches()
	processes := p.Processes()
	var spent [2]time.Duration
	for b.Loop() {
		for i, run := range []func(){byHand, branches} {
			before := cpu(b, processes...)
			run()
			spent[i] += cpu(b, processes...) - before
		}
	}
	b.ReportMetric(float64(spent[0].Microseconds())/size/float64(b.N), "server-cpu-us-by-hand")
	b.ReportMetric(float64(spent[1])/float64(spent[0]), "times-by-hand")
}

func ownCPU(b *testing.B) time.Duration {
	b.Helper()
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// cpu returns the total CPU time of the given single-threaded processes.
func cpu(b *testing.B, ids ...int) (sum time.Duration) {
	b.Helper()
	for _, id := range ids {
		text, err := os.ReadFile(fmt.Sprintf("/proc/%d/schedstat", id))
		if os.IsNotExist(err) {
			continue // exited
		}
		var ran, waited, slices int64
		if _, scan := fmt.Sscan(string(text), &ran, &waited, &slices); errors.Join(err, scan) != nil {
			b.Skip("no schedstat: ", errors.Join(err, scan))
		}
		sum += time.Duration(ran)
	}
	return sum
}
