// Package mux multiplexes unary gRPC calls over one stream, Calls.Carry. An HTTP/2 stream per call would be
// most of the cost of a small call, which takes 44 µs of CPU time on its own stream and about 5 µs when multiplexed.
// That matters for concurrent submitted transactions: with plain calls, clients of the KV store lose a fifth to a third of
// their throughput. A multiplexed call returns the same result as a unary call. Package rpc installs both ends, and
// tests them together.
//
// The stream is below the generated clients and above the interceptors, so it serves every hop. A special protocol
// between leader and participants would help only that hop, and would need its own deadlines, errors and metrics.
package mux
