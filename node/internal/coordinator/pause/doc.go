// Package pause holds commits back for a moment, so that backups of several databases fit together.
//
// During a pause, no transaction is committed in one of its participants and not yet in another. So the snapshots and log
// positions that are taken there meanwhile are consistent. A restore point is such a set of positions. The rules S1 to S7
// are in docs/design/pause.md.
//
// A pause exists only in the leader's memory, and may end at any time. That is safe, because its caller trusts nothing
// until Resume has confirmed it.
package pause
