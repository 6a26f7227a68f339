// Package resource is for authors of another kind of participant. A service that uses one of the existing kinds needs
// only that kind and package participant.
//
// This API is unstable: any release may change it (docs/reference/compatibility.md).
//
// Implement [Manager] on your data, test it with package conformance, and pass it to participant.Serve, which handles
// the network, retries, recovery and alerts.
//
// Requests may arrive twice, late or out of order. You need not handle those cases yourself: store one [JournalEntry]
// for each transaction id beside the data, ask it what to do, and store the new entry in the same atomic write as the
// change to the data. Prepare looks like this:
//
//	v := entry.OnPrepare(w.Ref, binding.Floor)
//	if v.Step == resource.Execute {
//		result := … // lock the data and compute the change; if that fails, return resource.Aborted(…)
//		v.Entry, v.MustSave = v.Entry.Hold(w, result), true
//	}
//	if v.MustSave {
//		… // store v.Entry, the change and the locks durably
//	}
//	return v.Vote(), nil
//
// Commit and Rollback follow [JournalEntry.OnCommit] and [JournalEntry.OnRollback] in the same way.
// docs/design/participant-protocol.md in the repository links to a small, complete Manager.
package resource
