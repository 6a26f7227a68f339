// Package limit bounds the memory and processor time that the peers of a server can use (ADR 0038).
//
//	budget.go      Budget: a capacity that evicts from its largest owner when it is exceeded
//	conns.go       Conns: the incoming connections of a port
//	handshakes.go  the rate of abandoned TLS handshakes
//	grpc.go        gRPC requests that have not arrived completely
//	responses.go   responses that the client has not read
//	http.go        HTTP servers and their request rates
//	adaptive.go    a rate limit that falls while the process lacks processor time
//	priority.go    Priority: callers with hundreds of concurrent calls yield to the others
//	throttle.go    Throttle: expensive requests run one at a time, with pauses
package limit
