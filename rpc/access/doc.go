// Package access decides who may call which method, and records the actions of operators. Package auth verifies
// certificates; the grants, tokens and revocations are in the replicated state (fsm.Policy). Nodes and participants
// install the interceptors of a Guard, so handlers only filter their responses. See docs/security.md.
//
//	table.go   the table of methods and roles, and authorize
//	quota.go   each identity's share of the calls in progress
//	caller.go  Caller: who sent a request, also across the gateway and forwarding
//	guard.go   Guard: the checks of gRPC calls, streams and HTTP requests
//	member.go  a node has its rights only while it is a member
//	policy.go  how a Guard keeps its policy current
//	token.go   bearer tokens
//	session.go the console's sessions, signed by their tokens
//	audit.go   recording an action and its result
package access
