package fsm

import (
	"fmt"
	"runtime"
	"testing"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

const retained = 100_000

// benchMachine returns an established machine with the participants seats and payments.
func benchMachine(b *testing.B) *fixture {
	f := &fixture{t: b, m: New(), term: 1}
	f.apply(establish("n1"))
	f.apply(register("seats"), register("payments"))
	return f
}

// beginLogged returns a Begin as leaders log it, without digests.
func beginLogged(id string, a Attempt, participants ...string) *fsmpb.Command {
	return beginWith(id, a, func(c *fsmpb.Begin) {
		c.Digest = nil
		for _, b := range c.GetBranches() {
			b.Digest = nil
		}
	}, participants...)
}

// fill applies n finished two-branch transactions with UUID-sized ids, 100 commands per entry.
func fill(f *fixture, n int) {
	const batch = 100
	for done := 0; done < n; done += batch {
		var begins, commits, finishes []*fsmpb.Command
		for i := range batch {
			id := fmt.Sprintf("0190d5a0-0000-7000-8000-%012d", done+i)
			a := f.attempt()
			begins = append(begins, beginLogged(id, a, "seats", "payments"))
			commits = append(commits, commit(id, a, VotePrepared, VotePrepared))
			finishes = append(finishes, finish(id, a, SettledDone, SettledDone))
		}
		f.apply(begins...)
		f.apply(commits...)
		f.apply(finishes...)
	}
}

// BenchmarkRetained reports the total memory per retained transaction.
func BenchmarkRetained(b *testing.B) {
	var per float64
	for b.Loop() {
		before := heap()
		f := benchMachine(b)
		fill(f, retained)
		per = float64(heap()-before) / retained
		if f.m.FinishedCount() != retained {
			b.Fatalf("%d finished", f.m.FinishedCount())
		}
		runtime.KeepAlive(f)
	}
	b.ReportMetric(per, "bytes/txn")
}

func heap() uint64 {
	runtime.GC()
	runtime.GC()
	var s runtime.MemStats
	runtime.ReadMemStats(&s)
	return s.HeapAlloc
}

// BenchmarkApply applies three entries: the Begins, Decides and Finishes of 64 transactions.
func BenchmarkApply(b *testing.B) {
	const batch = 64
	f := benchMachine(b)
	b.ReportAllocs()
	round := 0
	for b.Loop() {
		b.StopTimer()
		entries := make([][]*fsmpb.Command, 3)
		for i := range batch {
			id := fmt.Sprintf("t-%d-%d", round, i)
			a := f.attempt()
			entries[0] = append(entries[0], beginLogged(id, a, "seats", "payments"))
			entries[1] = append(entries[1], commit(id, a, VotePrepared, VotePrepared))
			entries[2] = append(entries[2], finish(id, a, SettledDone, SettledDone))
		}
		round++
		var raw [][]byte
		for _, commands := range entries {
			raw = append(raw, encode(b, 1, commands...))
		}
		b.StartTimer()
		for _, entry := range raw {
			f.index++
			if _, err := f.m.Apply(f.index, 1, entry); err != nil {
				b.Fatal(err)
			}
		}
		b.StopTimer()
		f.apply(forgetAll())
		b.StartTimer()
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/batch, "ns/txn")
}

// BenchmarkSnapshot measures how long a snapshot of 100,000 records blocks Apply.
func BenchmarkSnapshot(b *testing.B) {
	f := benchMachine(b)
	fill(f, retained)
	for b.Loop() {
		if f.m.Snapshot().Index() == 0 {
			b.Fatal("no snapshot")
		}
	}
}

// BenchmarkRestore writes and restores a snapshot of 100,000 records.
func BenchmarkRestore(b *testing.B) {
	f := benchMachine(b)
	fill(f, retained)
	for b.Loop() {
		restore(b, snapshotBytes(b, f.m.Snapshot()))
	}
}
