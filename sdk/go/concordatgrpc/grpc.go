// Package concordatgrpc lets unary gRPC calls take part in Concordat transactions.
//
//	service, err := concordat.NewService(concordat.ServiceConfig{Name: "orders", Routes: map[string]concordat.Route{
//		"/shop.Orders/Create": {Incoming: concordat.Require},
//	}})
//	server := grpc.NewServer(concordatgrpc.ServerOptions(service)...)
//	concordatgrpc.Register(server, service)
//	conn, err := grpc.NewClient(target, append(concordatgrpc.DialOptions(), credentials)...)
//
// A handler's work is prepared if it returns no error, and rolled back otherwise. Streams cannot take part, so open
// them with a context from concordat.Outside.
//
// To decline a call, return a status such as NOT_FOUND or FAILED_PRECONDITION. An error without a status becomes UNKNOWN,
// which the cluster's statistics count as a fault.
package concordatgrpc

import (
	"cmp"
	"context"
	"net/http"
	"path"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/adapter"
)

const (
	transactionKey = "concordat-transaction"
	receiptsKey    = "concordat-receipts"

	// methodKey is a metadata key in the End RPC (see below). Its value is the name of the method that began the hold.
	// A gateway can use it to route End to the same service.
	methodKey = "concordat-method"

	// To end a hold, the library calls /concordat.Holds/End, which tells the service to prepare or roll back the held
	// branch. Over HTTP, the library sends an OPTIONS request for the same purpose.
	holdsService = "concordat.Holds"
	endMethod    = "End"
)

var errStream = status.Error(codes.FailedPrecondition, "concordat: a stream cannot take part in a transaction; use a unary call, or open it with a context from concordat.Outside if its work may commit independently [streamed-response]")

// ServerOptions returns the interceptors for a service. Interceptors added by later options run inside the transaction.
// In the service's routes, a method's pattern is its full name, such as "/shop.Orders/Create".
//
// The interceptors fail a call with:
//
//   - ABORTED if the handler hit a conflict, such as a deadlock, but returned no error.
//   - ABORTED if the handler hit concordat.ErrSecondCall, but returned no error. ErrSecondCall means that the run
//     already has another branch in the same database.
//   - INTERNAL if the handler succeeded, but its work cannot commit for another reason.
//   - PERMISSION_DENIED if the service refuses the transaction.
//   - INVALID_ARGUMENT if the route requires a transaction and the call carries none.
//   - FAILED_PRECONDITION for a stream in a transaction.
func ServerOptions(service *concordat.Service) []grpc.ServerOption {
	s := server{service}
	return []grpc.ServerOption{grpc.ChainUnaryInterceptor(s.serve), grpc.ChainStreamInterceptor(s.serveStream)}
}

// Register adds the /concordat.Holds/End method. If a transaction uses concordat.WithHold, the library calls this
// method to end the hold in this service. The call is authorized by the transaction's signature, bypasses all
// interceptors, and runs no application code.
func Register(registrar grpc.ServiceRegistrar, service *concordat.Service) {
	end := func(_ any, ctx context.Context, _ func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
		// If the request asks to end a hold, Join ends the hold and returns the response to send. A nil answer means
		// that the request asked for something else.
		_, incoming, answer := adapter.Join(ctx, service, http.MethodOptions, "/", incomingHeader(ctx))
		if incoming != nil {
			incoming.Close()
		}
		if answer == nil {
			return nil, status.Error(codes.InvalidArgument, "concordat: this method only ends a hold [invalid-header]")
		}
		return &emptypb.Empty{}, send(ctx, *answer)
	}
	registrar.RegisterService(&grpc.ServiceDesc{ServiceName: holdsService, Methods: []grpc.MethodDesc{{MethodName: endMethod, Handler: end}}}, nil)
}

// DialOptions returns interceptors that propagate the run from each call's context to the server, and collect the
// receipts.
//
// If a call fails, its work does not commit, but the run may continue. If a server responds successfully without the
// receipts trailer, the call returns concordat.ErrMissingReceipt. To call a server that does not take part in
// transactions, use a context from concordat.Outside.
func DialOptions() []grpc.DialOption {
	adapter.RegisterClient()
	return []grpc.DialOption{grpc.WithChainUnaryInterceptor(call), grpc.WithChainStreamInterceptor(openStream)}
}

type server struct{ service *concordat.Service }

// serve is the unary server interceptor. The library works in terms of HTTP, so an RPC is presented to it as a POST to
// the method's name, with status 200 for success and 500 for an error.
func (s server) serve(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (resp any, err error) {
	ctx, incoming, answer := adapter.Join(ctx, s.service, http.MethodPost, info.FullMethod, incomingHeader(ctx))
	if answer != nil { // the library answers the call itself, for example to refuse it
		return nil, send(ctx, *answer)
	}

	ctx = withoutTransaction(ctx)
	if incoming == nil { // there is no transaction for this interceptor to finish
		return handler(ctx, req)
	}
	defer incoming.Close()
	incoming.Matched(info.FullMethod)

	outcome := http.StatusInternalServerError // stays 500 if the handler panics

	// Finish prepares or rolls back the work. If the work cannot commit, the error replaces the handler's response.
	defer func() {
		if failure := send(ctx, incoming.Finish(outcome)); failure != nil {
			resp = nil
			err = failure
		}
	}()

	if resp, err = handler(ctx, req); err == nil {
		outcome = http.StatusOK
	}
	return resp, err
}

// grpcCodes gives the gRPC code for each HTTP status that the library treats specially.
var grpcCodes = map[int]codes.Code{
	http.StatusOK:                  codes.OK,
	http.StatusBadRequest:          codes.InvalidArgument,
	http.StatusUnauthorized:        codes.Unauthenticated,
	http.StatusForbidden:           codes.PermissionDenied,
	http.StatusMethodNotAllowed:    codes.Unimplemented,
	http.StatusConflict:            codes.Aborted,
	http.StatusMisdirectedRequest:  codes.FailedPrecondition,
	http.StatusTooManyRequests:     codes.ResourceExhausted,
	http.StatusInternalServerError: codes.Internal,
}

// callStatuses overrides httpStatus for an application's call, so that the caller's report tells a service that declines
// (4xx) from one that is broken (5xx). It does not apply to the End RPC, whose status decides whether the run is retried.
var callStatuses = map[codes.Code]int{
	codes.Canceled:      499, // Client Closed Request
	codes.NotFound:      http.StatusNotFound,
	codes.AlreadyExists: http.StatusConflict,
	codes.OutOfRange:    http.StatusBadRequest,
	codes.Unimplemented: http.StatusNotImplemented,
}

// httpStatus is the inverse of grpcCodes, for the result of an outgoing RPC.
func httpStatus(err error) int {
	for httpStatus, code := range grpcCodes {
		if code == status.Code(err) {
			return httpStatus
		}
	}
	if code := status.Code(err); code == codes.Unavailable || code == codes.DeadlineExceeded {
		return http.StatusServiceUnavailable // an outage rather than an application error
	}
	return http.StatusInternalServerError
}

// send puts the answer's receipts in the trailer, and returns its error as a gRPC status.
func send(ctx context.Context, answer adapter.Answer) error {
	if answer.Receipts != "" {
		_ = grpc.SetTrailer(ctx, metadata.Pairs(receiptsKey, answer.Receipts)) // fails only if the caller is gone
	}
	if answer.Err == nil {
		return nil
	}
	return status.Error(cmp.Or(grpcCodes[answer.Status], codes.Internal), answer.Err.Error())
}

// incomingHeader returns the call's metadata as HTTP headers, or nil if the call carries no transaction.
func incomingHeader(ctx context.Context) http.Header {
	if len(metadata.ValueFromIncomingContext(ctx, transactionKey)) == 0 {
		return nil
	}
	md, _ := metadata.FromIncomingContext(ctx)
	return toHeader(md)
}

// withoutTransaction hides the transaction header from a handler. If the handler forwarded its metadata, the next
// service could prepare work whose receipts nobody collects, and that work would never commit.
func withoutTransaction(ctx context.Context) context.Context {
	if len(metadata.ValueFromIncomingContext(ctx, transactionKey)) == 0 {
		return ctx
	}

	md, _ := metadata.FromIncomingContext(ctx) // a copy
	md.Delete(transactionKey)
	return metadata.NewIncomingContext(ctx, md)
}

func outgoingHeader(ctx context.Context) http.Header {
	md, _ := metadata.FromOutgoingContext(ctx)
	return toHeader(md)
}

func toHeader(md metadata.MD) http.Header {
	header := http.Header{}
	for key, values := range md {
		header[http.CanonicalHeaderKey(key)] = values
	}
	return header
}

// serveStream is the stream server interceptor. It rejects streams that carry a transaction.
func (s server) serveStream(implementation any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	if len(metadata.ValueFromIncomingContext(stream.Context(), transactionKey)) > 0 {
		return errStream
	}

	// Call Join anyway, to mark the context as belonging to a request without a transaction. By default, a wrapped pool
	// rejects any context that the library has not marked, which would leave the handler unable to use its database.
	ctx, _, answer := adapter.Join(stream.Context(), s.service, http.MethodPost, info.FullMethod, nil)
	if answer != nil {
		return send(ctx, *answer)
	}
	return handler(implementation, streamWithContext{stream, ctx})
}

type streamWithContext struct {
	grpc.ServerStream
	ctx context.Context
}

func (s streamWithContext) Context() context.Context { return s.ctx }

// withHeader replaces the outgoing metadata, unless header is nil.
func withHeader(ctx context.Context, header http.Header) context.Context {
	if header == nil {
		return ctx
	}

	md := metadata.MD{}
	for name, values := range header {
		md[strings.ToLower(name)] = values
	}
	return metadata.NewOutgoingContext(ctx, md)
}

// call is the unary client interceptor. Call.Do adds the signed header, invokes Send once or several times, and
// collects the receipts from the trailer.
func call(ctx context.Context, method string, req, resp any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) (err error) {
	host := path.Base(conn.Target()) // strips the resolver from a target such as dns:///seats:443
	c := adapter.Call{Method: http.MethodPost, Host: host, Header: outgoingHeader(ctx), Repeatable: true, EndHold: holdEnder(method, conn, invoke, options)}
	c.Send = func(ctx context.Context, try adapter.Try) adapter.Reply {
		var trailer metadata.MD
		err = invoke(withHeader(ctx, try.Header), method, req, resp, conn, append([]grpc.CallOption{grpc.Trailer(&trailer)}, options...)...)
		r := reply(method, trailer, err)
		r.Status = cmp.Or(callStatuses[status.Code(err)], r.Status)
		return r
	}

	if failure := c.Do(ctx); failure != nil {
		return failure
	}
	return err
}

// holdEnder returns a function that ends a hold. The function uses the same connection and credentials as the call that
// began the hold.
func holdEnder(firstMethod string, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, firstOptions []grpc.CallOption) func(context.Context, adapter.Try) adapter.Reply {
	const method = "/" + holdsService + "/" + endMethod

	return func(ctx context.Context, try adapter.Try) adapter.Reply {
		if conn.GetState() == connectivity.Shutdown { // report a permanent error, since a retry would fail too
			return reply(method, nil, status.Error(codes.InvalidArgument, "the ClientConn is closed; keep it open until the transaction has ended [hold-not-prepared]"))
		}

		var trailer metadata.MD
		options := []grpc.CallOption{grpc.Trailer(&trailer)}
		for _, option := range firstOptions {
			switch option.(type) {
			case grpc.PerRPCCredsCallOption, grpc.AuthorityOverrideCallOption:
				// Reuse only these options. Others, such as grpc.Header, store results through pointers, and would
				// overwrite what the application received from its own call.
				options = append(options, option)
			}
		}

		try.Header.Set(methodKey, firstMethod)
		err := invoke(withHeader(ctx, try.Header), method, &emptypb.Empty{}, &emptypb.Empty{}, conn, options...)
		if status.Code(err) == codes.Unimplemented {
			err = status.Error(codes.Unimplemented, "over gRPC, this method takes the place of OPTIONS; call concordatgrpc.Register in the server, and configure gateways to forward it [hold-not-prepared]")
		}
		return reply(method, trailer, err)
	}
}

// reply translates the result of an RPC for the library. Status 0 means that there was no response.
func reply(method string, trailer metadata.MD, err error) adapter.Reply {
	r := adapter.Reply{Status: httpStatus(err), Receipts: trailer[receiptsKey], Target: method, Describe: func() string { return status.Convert(err).String() }}

	// gRPC also reports timeouts and network errors as a status, although no service has responded.
	if r.Status == http.StatusServiceUnavailable && len(r.Receipts) == 0 {
		r.Status = 0
	}
	return r
}

// openStream is the stream client interceptor. It rejects streams inside a transaction.
func openStream(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (stream grpc.ClientStream, err error) {
	if concordat.InTransaction(ctx) {
		return nil, errStream
	}

	// No transaction is active, but Call.Do is still needed, because it returns an error if ctx belongs to a run that
	// has ended. For outside work, it also removes any transaction header that the application copied into the
	// metadata.
	c := adapter.Call{Header: outgoingHeader(ctx), Send: func(ctx context.Context, try adapter.Try) adapter.Reply {
		stream, err = open(withHeader(ctx, try.Header), desc, conn, method, options...)
		return adapter.Reply{}
	}}
	if failure := c.Do(ctx); failure != nil {
		return nil, failure
	}
	return stream, err
}
