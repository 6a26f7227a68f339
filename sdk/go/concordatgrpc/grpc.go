// Package concordatgrpc lets unary gRPC calls take part in the transactions of package concordat.
//
//	service, err := concordat.NewService(concordat.ServiceConfig{})
//	server := grpc.NewServer(concordatgrpc.ServerOptions(service)...)
//	conn, err := grpc.NewClient(target, append(concordatgrpc.DialOptions(), credentials)...)
//
// A handler that returns no error is prepared, and any other is rolled back. Streams cannot take part: open them with a
// context of concordat.Local.
package concordatgrpc

import (
	"context"
	"errors"
	"net/http"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

const (
	transactionKey = "concordat-transaction"
	receiptsKey    = "concordat-receipts"
)

var errStream = status.Error(codes.FailedPrecondition, "concordat: a stream cannot take part in a transaction; open it with a context of concordat.Local")

// ServerOptions returns the interceptors of a service. Interceptors of later options run inside the transaction.
//
// If a handler succeeds but its work cannot commit, the call fails: with ABORTED after a conflict or a second call, and
// otherwise with INTERNAL. A transaction that the service refuses gets PERMISSION_DENIED, a missing one on a route that
// requires it INVALID_ARGUMENT, and a stream in a transaction FAILED_PRECONDITION.
//
// The pattern of a method in the service's routes is its full name, such as "/shop.Orders/Create".
func ServerOptions(service *concordat.Service) []grpc.ServerOption {
	s := server{service}
	return []grpc.ServerOption{grpc.ChainUnaryInterceptor(s.serve), grpc.ChainStreamInterceptor(s.serveStream)}
}

// DialOptions returns the interceptors that pass the run of a call's context on, and collect the receipts.
//
// A call that fails leaves nothing, and the run may continue. A call that succeeds without receipts returns
// concordat.ErrMissingReceipt, so call servers that take no part with a context of concordat.Local.
func DialOptions() []grpc.DialOption {
	return []grpc.DialOption{grpc.WithChainUnaryInterceptor(call), grpc.WithChainStreamInterceptor(openStream)}
}

type server struct{ service *concordat.Service }

func (s server) serve(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (resp any, err error) {
	ctx, incoming, err := s.service.Join(ctx, http.MethodPost, info.FullMethod, metadata.ValueFromIncomingContext(ctx, transactionKey))
	if errors.Is(err, concordat.ErrRefused) {
		setReceipts(ctx, "refused")
	}
	if err != nil {
		return nil, statusError(err)
	}
	if incoming == nil {
		return handler(ctx, req)
	}

	var receipts string
	defer func() {
		incoming.Close()
		if receipts == "" { // the handler has failed or panicked
			receipts, _ = incoming.Finish(http.StatusInternalServerError)
		}
		setReceipts(ctx, receipts)
	}()

	if resp, err = handler(ctx, req); err != nil {
		return nil, err
	}
	if receipts, err = incoming.Finish(http.StatusOK); err != nil {
		return nil, statusError(err)
	}
	return resp, nil
}

func setReceipts(ctx context.Context, receipts string) {
	_ = grpc.SetTrailer(ctx, metadata.Pairs(receiptsKey, receipts)) // fails only if the caller is gone
}

func statusError(err error) error {
	code := codes.Internal
	switch {
	case errors.Is(err, concordat.ErrRollbackOnly): // whatever has caused it
	case errors.Is(err, concordat.ErrConflict), errors.Is(err, concordat.ErrSecondCall):
		code = codes.Aborted
	case errors.Is(err, concordat.ErrRefused):
		code = codes.PermissionDenied
	case errors.Is(err, concordat.ErrNoTransaction):
		code = codes.InvalidArgument
	}
	return status.Error(code, err.Error())
}

func (s server) serveStream(implementation any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	if len(metadata.ValueFromIncomingContext(stream.Context(), transactionKey)) > 0 {
		return errStream
	}

	// A strict pool must know the stream as an ordinary request.
	ctx, _, err := s.service.Join(stream.Context(), http.MethodPost, info.FullMethod, nil)
	if err != nil {
		return statusError(err)
	}
	return handler(implementation, streamWithContext{stream, ctx})
}

type streamWithContext struct {
	grpc.ServerStream
	ctx context.Context
}

func (s streamWithContext) Context() context.Context { return s.ctx }

// withHeader replaces the outgoing transaction, which a proxy may have copied.
func withHeader(ctx context.Context, outgoing *concordat.OutgoingCall) context.Context {
	md, ok := metadata.FromOutgoingContext(ctx)
	if !ok {
		md = metadata.MD{}
	}

	md.Delete(transactionKey)
	if outgoing.Header != "" {
		md.Set(transactionKey, outgoing.Header)
	}
	return metadata.NewOutgoingContext(ctx, md)
}

func call(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	outgoing, err := concordat.StartCall(ctx)
	if err != nil {
		return err
	}
	if outgoing == nil {
		return invoke(ctx, method, req, reply, conn, options...)
	}

	var trailer metadata.MD
	err = invoke(withHeader(ctx, outgoing), method, req, reply, conn, append([]grpc.CallOption{grpc.Trailer(&trailer)}, options...)...)

	describe := func() string { return method + ": " + status.Convert(err).String() }
	if failure := outgoing.Finish(httpStatus(err), trailer[receiptsKey], describe); failure != nil {
		return failure
	}
	return err
}

func httpStatus(err error) int {
	switch {
	case err == nil:
		return http.StatusOK
	case status.Code(err) == codes.PermissionDenied:
		return http.StatusForbidden
	}
	return http.StatusInternalServerError
}

func openStream(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
	if concordat.InTransaction(ctx) {
		return nil, errStream
	}

	outgoing, err := concordat.StartCall(ctx) // fails for a run that has ended
	if err != nil {
		return nil, err
	}
	if outgoing != nil {
		ctx = withHeader(ctx, outgoing)
	}
	return open(ctx, desc, conn, method, options...)
}
