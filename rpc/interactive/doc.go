// Package interactive propagates an interactive transaction between services: requests carry the transaction, and
// responses carry receipts for the work that was done in it. docs/interactive.md describes the headers.
//
// A service installs Middleware or UnaryServerInterceptor, and makes its own calls through Transport or
// UnaryClientInterceptor. Package client begins and commits transactions, and the stores' Do methods join them.
//
//	transaction.go  Transaction and the request headers
//	receipt.go      Receipt, Report and the response header
//	scope.go        Scope: what a context carries
//	http.go         propagation over net/http
//	grpc.go         propagation over gRPC
package interactive
