// Package limit keeps one peer of a server from taking what the others need (ADR 0038, ADR 0051).
//
//	quota.go       Quota: a capacity of which each owner gets a share, and is refused beyond it
//	budget.go      Budget: a capacity that evicts from its largest owner, for what cannot be refused
//	turns.go       Turns: an owner with many concurrent calls waits while others are busy
//	throttle.go    Throttle: expensive requests run one at a time, with pauses
//	conns.go       Conns: the incoming connections of a port
//	handshakes.go  the rate of abandoned TLS handshakes
//	grpc.go        the memory of a gRPC connection: streams, incomplete requests and unread responses
//	decode.go      the memory of a decoded request
//	http.go        HTTP servers, their unread responses and the rate of anonymous requests
package limit
