package bench

import (
	"context"
	"math"
	"math/rand/v2"
	"reflect"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"
)

// due runs an open loop for 20 s of virtual time and returns the due times of its operations.
func due(t *testing.T, arrivals string, seed uint64) (times []time.Duration) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		start := time.Now()
		l := Load{Concurrency: 1, Rate: 1000, Arrivals: arrivals, Seed: seed, Backlog: 100}
		l.Do = func(op Operation) time.Duration {
			if late := time.Since(op.Due); late > time.Microsecond {
				t.Errorf("operation %d started %s late", op.Number, late)
			}
			times = append(times, op.Due.Sub(start))
			return 0
		}
		l.Run(ctx)
	})
	return times
}

func TestArrivals(t *testing.T) {
	const n, gap = 20_000, float64(time.Millisecond)
	// The mean square of a gap is 1 for an even distribution and 2 for an exponential one.
	for arrivals, square := range map[string]float64{Even: 1, Poisson: 2} {
		times := due(t, arrivals, 1)
		if !reflect.DeepEqual(times, due(t, arrivals, 1)) {
			t.Errorf("%s: the same seed produced different times", arrivals)
		}
		squares := 0.0
		for i := 1; i < len(times); i++ {
			squares += math.Pow(float64(times[i]-times[i-1])/gap, 2)
		}
		if got := squares / float64(len(times)); math.Abs(float64(len(times)-n)) > 8*math.Sqrt(n) || math.Abs(got-square) > 0.3 {
			t.Errorf("%s: %d operations, the mean square of a gap is %.2f", arrivals, len(times), got)
		}
	}
}

// Ten operations per second are due but only one completes, so most overflow.
func TestBacklogIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		done, overflow := 0, 0
		l := Load{Concurrency: 1, Rate: 10, Arrivals: Even, Backlog: 5}
		l.Do = func(Operation) time.Duration {
			time.Sleep(time.Second)
			done++
			return 0
		}
		l.Overflow = func(Operation) { overflow++ }
		l.Run(ctx)
		if done+overflow != 100 || done < 15 || done > 17 || l.deepest != 5 || l.waiting.Load() != 0 {
			t.Errorf("%d done, %d overflowed, maximum backlog %d, final backlog %d", done, overflow, l.deepest, l.waiting.Load())
		}
	})
}

func TestClosedLoopPauses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 10500*time.Millisecond)
		defer cancel()
		var done atomic.Int64
		l := Load{Concurrency: 3, Do: func(Operation) time.Duration {
			done.Add(1)
			return time.Second
		}}
		l.Run(ctx)
		if got := done.Load(); got != 33 {
			t.Errorf("3 callers with 1 s pauses ran %d operations in 10.5 s, want 33", got)
		}
	})
}

func TestKeysFollowTheirDistribution(t *testing.T) {
	const draws = 100_000
	for _, c := range []struct {
		keys int
		skew float64
	}{{50, 0}, {1, 0}, {1, 1.2}, {50, 0.99}, {50, 1}, {50, 2.5}, {50, 0.01}, {50, maxSkew}} {
		w, r := newWorkload(Config{Keys: c.keys, Skew: c.skew}), rand.New(rand.NewPCG(1, 2))
		seen, total := make([]float64, c.keys), 0.0
		for range draws {
			seen[w.key(r)]++
		}
		for k := range c.keys {
			total += math.Pow(float64(k+1), -c.skew)
		}
		for k, got := range seen {
			want := draws * math.Pow(float64(k+1), -c.skew) / total
			if math.Abs(got-want) > 8*math.Sqrt(want)+8 {
				t.Errorf("skew %v: key %d of %d was chosen %.0f times, want about %.0f", c.skew, k, c.keys, got, want)
			}
		}
	}
}

func TestWorkloadDependsOnSeedAndNumber(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		participants := rapid.IntRange(1, 64).Draw(t, "participants")
		w := newWorkload(Config{
			Seed: rapid.Uint64().Draw(t, "seed"), Branches: rapid.IntRange(1, participants).Draw(t, "branches"), ReadShare: 0.5, Keys: 10,
			Participants: make([]string, participants),
		})
		number := rapid.Uint64().Draw(t, "number")
		got, want := w.choose(number), w.cfg.Branches
		if !reflect.DeepEqual(got, w.choose(number)) {
			t.Fatal("choose is not deterministic")
		}
		if got.read {
			want = 1
		}
		distinct := map[int]bool{}
		for _, p := range got.participants {
			distinct[p] = p >= 0 && p < participants
		}
		if len(distinct) != want || len(got.participants) != want || len(got.keys) != want {
			t.Fatalf("got %+v, want %d different participants with a key each", got, want)
		}
	})
}

func TestReadShare(t *testing.T) {
	const n = 20_000
	for _, share := range []float64{0, 0.25, 1} {
		w, reads := newWorkload(Config{Seed: 7, Branches: 2, ReadShare: share, Keys: 10, Participants: make([]string, 3)}), 0.0
		for i := range uint64(n) {
			if w.choose(i).read {
				reads++
			}
		}
		if math.Abs(reads-share*n) > 8*math.Sqrt(n)*share*(1-share) {
			t.Errorf("share %g: %.0f reads of %d", share, reads, n)
		}
	}
}
