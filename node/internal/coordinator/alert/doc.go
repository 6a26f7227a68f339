// Package alert has the names and severities of the leader's alerts, and keeps the set of those that fire.
//
// It evaluates none: each part of the leader has a method Alerts for its own.
//
// Rules such as F3 are in docs/design/failover.md. The terms are in docs/design/terms.md.
package alert
