// Package pause holds commits back for a moment, so that backups of several databases are consistent with each other.
//
// During a pause, no transaction is committed in one of its participants and not yet in another. So the snapshots and log
// positions that are taken there meanwhile are consistent. A restore point is such a set of positions.
//
// A pause exists only in the leader's memory, and may end at any time. That is safe, because its caller trusts nothing
// until Resume has confirmed it.
//
// Rules such as S1 are in docs/design/pause.md, A5 in interactive-protocol.md. The terms are in docs/design/terms.md.
package pause
