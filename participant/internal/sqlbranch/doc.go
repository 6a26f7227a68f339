// Package sqlbranch holds the logic that the PostgreSQL and MySQL participants share, none of which does I/O.
//
// A database stores the state of a transaction id in three places. Merge combines them into the
// resource.JournalEntry to which rules P5 and P6 apply.
//
//   - The entry row holds everything except the prepared branch. A branch locks this row first and, in its own
//     transaction, writes the entry as it will be after the commit (AfterCommit). Seeing that version therefore
//     proves the commit, and the row lock keeps other attempts of the id from being prepared.
//   - The database's list of prepared transactions names the prepared branch (Owner.GID, Owner.XID).
//   - The overlay row records changes while a branch has the entry locked. After the branch is settled, the
//     overlay is folded: the merged entry is written and the overlay deleted. Folding does not change the merged
//     entry, so a crash before it is harmless.
//
// Invariant I1: a branch executes only if its id has no overlay; a leftover overlay is folded first.
package sqlbranch
