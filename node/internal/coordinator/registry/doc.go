// Package registry adds participants and their endpoints to the replicated state, and removes them (P18). It first checks
// that each endpoint serves the participant and the data that it claims to.
//
// Rules such as P18 are in docs/design/protocol.md. The terms are in docs/design/terms.md.
package registry
