// Package access decides who may call which method, and records the actions of operators.
// It is not public: its API may change in any release.
//
// Package auth verifies certificates; the grants, tokens and revocations are in the replicated state (fsm.Policy). One
// table says which role may call each method. Nodes and participants install the interceptors of a Guard, which applies
// it, so handlers only filter their responses. A check in a handler would be easy to forget, whereas a method without
// a row is denied. See docs/operate/security.md.
//
// A call may pass through the HTTP gateway or a follower. Neither has a client's rights, and both name the original caller. If
// a hop fails to pass the caller on, the call is therefore denied, instead of running with that hop's privileges.
package access
