// Package rpc is how processes of Concordat call each other, and the client that services embed.
//
//	pool.go         the client's connections
//	errors.go       Error: what is sent of an error
//	reason.go       the table of reasons: gRPC code, whether nothing was changed, whether to retry
//	dial.go         Dial: the settings of every connection
//	listen.go       Listen: refuses addresses that other machines can reach, unless told
//	serve.go        NewServer: the settings of every gRPC server
//	async.go        Conn.Begin: a call that does not block
//	muxclient.go    many calls share one stream (ADR 0015): which calls do
//	muxstream.go    the client's end of such a stream
//	muxserver.go    the server's end of such a stream
//	muxframe.go     the frames on such a stream
//	sendqueue.go    collects calls or answers into frames
//	workerpool.go   goroutines that serve calls
//
// The generated code is in rpc/pb. This package knows nothing of Raft.
package rpc
