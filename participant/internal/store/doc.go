// Package store keeps a participant's data and journal in one Pebble database.
//
// A Store is safe for concurrent use. One goroutine, the committer, applies all updates. Updates that arrive
// during a sync share the next batch and sync (group commit). The first failed write or corrupt record stops
// the store (P15); see Options.Fatal. Callers maintain two invariants:
//
//   - I1: View may show a batch before it is synced, so no vote or acknowledgement relies on View alone.
//   - I2: a function passed to UpdateRecord writes only after its last check, so a failed update changes nothing.
package store
