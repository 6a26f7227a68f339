// Package auth authenticates connections with mutual TLS 1.3. Every certificate names one identity by a SPIFFE ID, and
// a dialer verifies that identity instead of the host name. See docs/security.md.
//
//	identity.go     Role, Identity and Peer: who is at the other end of a connection
//	ca.go           CA: issues certificates
//	credentials.go  Credentials: the key, certificate and trusted CAs of a process, and their reload
//	bundle.go       the files of credentials; building and verifying chains
//	handshake.go    TLS for gRPC, HTTP and Raft connections
//	rejection.go    how a server tells a peer why it rejects its certificate
//	trust.go        which processes are behind in a change of CAs
//	directory.go    Directory: a CA and the files that it has issued; renewal and CA rotation
//	find.go         how servers and clients find their credentials
package auth
