package daemon

import (
	"fmt"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"testing"

	"github.com/concordat-tx/concordat/test/support/eventually"
)

func TestGCPercent(t *testing.T) {
	const mib = 1 << 20
	for _, tc := range []struct {
		live, scanned uint64
		want          int
	}{
		{0, 0, maxGCPercent},
		{mib, mib, maxGCPercent},
		{8 * mib, 8 * mib, 700},
		{16 * mib, mib, 300},
		{32 * mib, 32 * mib, 100},
		{64 * mib, 8 * mib, 50},
		{1 << 30, 1 << 30, 100},
		{160 * mib, 20 * mib, 20},
		{160 * mib, 40 * mib, 25},
		{1 << 30, 64 * mib, 12},
	} {
		if got := gcPercent(tc.live, tc.scanned); got != tc.want {
			t.Errorf("%d MiB live, %d of them scanned: %d %%, want %d", tc.live/mib, tc.scanned/mib, got, tc.want)
		}
	}
}

// The GC percentage adapts to the live heap after each collection.
func TestTuneGC(t *testing.T) {
	t.Setenv("GOGC", "")
	defer debug.SetGCPercent(debug.SetGCPercent(100))
	tuneGC()
	for _, tc := range []struct {
		what      string
		hold      func() any
		low, high int
	}{
		{"many pointers", func() any { return make([]*byte, 40<<20/8) }, 80, 110},
		{"many bytes without pointers", func() any { return make([]byte, 320<<20) }, 0, 20},
		{"little", func() any { return nil }, 100, maxGCPercent},
	} {
		held := tc.hold()
		eventually.True(t, fmt.Sprintf("the heap holds %s: %d to %d %%", tc.what, tc.low, tc.high), func() bool {
			runtime.GC()
			sample := []metrics.Sample{{Name: "/gc/gogc:percent"}}
			metrics.Read(sample)
			percent := int(sample[0].Value.Uint64())
			return percent >= tc.low && percent <= tc.high
		})
		runtime.KeepAlive(held)
	}
}
