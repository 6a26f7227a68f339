// Package server implements the participant's side of the protocol on top of a resource.Manager, and stores nothing.
//
// A Server checks the fence of every request, serialises the calls of one transaction id, and retries what fails. In
// the background it asks the cluster about branches in doubt (P7), forgets finished branches (P8, A8), and raises
// alerts. It also finds orphaned branches, which an application prepared and left without a decision (A4): orphanLoop
// lists the database's prepared branches five times a second, asks the leader about those that stay, and settles them.
// While a database is idle, these loops wait, and only a ping runs (idle.go).
package server
