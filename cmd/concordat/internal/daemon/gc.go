package daemon

import (
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
)

// minHeapGoal is the heap size below which a server does not collect garbage. Its live heap is small compared
// with its allocation rate: with the default GOGC, collections used 13 to 15% of the CPU.
const minHeapGoal = 64 << 20

// maxGCPercent caps the setting for a nearly empty heap.
const maxGCPercent = 1600

// tuneGC adjusts the GC percentage after every collection (see gcPercent), unless GOGC is set.
func tuneGC() {
	if os.Getenv("GOGC") == "" {
		adaptGC(0)
	}
}

// adaptGC adapts the GC percentage to the live heap, now and after each future collection. It skips small changes,
// because each change stops the world.
func adaptGC(current int) {
	heap := []metrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/gc/scan/heap:bytes"}}
	metrics.Read(heap)
	want := gcPercent(heap[0].Value.Uint64(), heap[1].Value.Uint64())
	if want <= current-current/8 || want >= current+current/8 {
		debug.SetGCPercent(want)
		current = want
	}
	// The next collection finds this value unused and calls the cleanup.
	runtime.AddCleanup(new([64]byte), adaptGC, current)
}

// gcPercent returns the GC percentage for a heap of live bytes, of which the collector scans scanned bytes. The
// allowed growth follows the scanned size, which determines the cost of a collection: finished transactions are
// stored without pointers and are not scanned. The heap may always grow by half of minHeapGoal, and by an eighth.
func gcPercent(live, scanned uint64) int {
	garbage := max(scanned, minHeapGoal/2, live/8)
	if live < minHeapGoal {
		garbage = max(garbage, minHeapGoal-live)
	}
	return int(min(maxGCPercent, garbage*100/max(live, 1)))
}
