// Package gateway serves a node's gRPC services as HTTP and JSON. Package rpc/jsonform defines the encoding,
// and openapi.json describes the API.
//
// Each request becomes a call of the node's gRPC server, in memory, so it passes the same checks, limits and
// interceptors as any other call. An aborted transaction is a result, not an error, and has status 200.
package gateway
