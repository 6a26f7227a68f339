// Package alert has the names and severities of the leader's alerts, and keeps the set of those that fire.
//
// It does not evaluate any alert. Each part of the leader does that in its own Alerts method.
//
// Rules such as F3 are in docs/design/failover.md. The terms are in docs/design/terms.md.
package alert
