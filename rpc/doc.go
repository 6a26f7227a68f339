// Package rpc holds the gRPC connections, servers and errors that all Concordat processes use.
// The Go client is in rpc/client, the generated code in rpc/pb.
//
//	dial.go    Dial and Conn: the settings of every connection
//	pool.go    Pool: one shared connection per address
//	listen.go  Listen: waits for a port that a killed process still holds
//	serve.go   NewServer: the settings of every gRPC server
//	errors.go  Error and its conversion to and from a gRPC status
//	reason.go  the error reasons: gRPC code, whether the call had no effect, whether to retry
//	untrusted.go  bounds and escapes what a participant answers
//	wire.go    constants and conversions that clients and servers share
package rpc
