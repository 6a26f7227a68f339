package interactive

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// UnaryServerInterceptor puts the transaction of a call into its context, and returns the receipts in the trailer.
// Calls without a transaction pass unchanged, and those with invalid metadata fail with INVALID_ARGUMENT.
func UnaryServerInterceptor(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	s, err := readHeaders(func(name string) []string { return metadata.ValueFromIncomingContext(ctx, name) })
	if err != nil {
		return nil, err
	}
	if s == nil {
		return next(ctx, req)
	}
	// A handler that copied this metadata to its own calls would open branches and drop their receipts.
	md, _ := metadata.FromIncomingContext(ctx)
	for _, name := range requestHeaders {
		md.Delete(name)
	}
	succeeded := false // also after a panic
	defer func() {
		_ = grpc.SetTrailer(ctx, metadata.Pairs(ReceiptHeader, s.respond(succeeded))) // the caller notices a missing receipt
	}()
	resp, err := next(NewContext(metadata.NewIncomingContext(ctx, md), s), req)
	succeeded = err == nil
	return resp, err
}

// UnaryClientInterceptor sends the transaction of a call's context and collects the receipts of the response. If a
// successful call has no receipt, it returns ErrMissingReceipt.
func UnaryClientInterceptor(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	s := FromContext(ctx)
	if s == nil {
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	if err := s.Start(); err != nil {
		return err
	}
	ctx = Outside(ctx) // a second interceptor must not count the receipts again
	s.writeHeaders(func(name, value string) { ctx = metadata.AppendToOutgoingContext(ctx, name, value) })
	var trailer metadata.MD
	err := invoke(ctx, method, req, reply, cc, append([]grpc.CallOption{grpc.Trailer(&trailer)}, opts...)...)
	if _, missing := s.finishCall(method, trailer.Get(ReceiptHeader), err == nil); missing != nil {
		return missing
	}
	return err
}

// StreamClientInterceptor rejects streams in a transaction with FAILED_PRECONDITION. Streams cannot take part, so
// their work would be committed separately.
func StreamClientInterceptor(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	if FromContext(ctx) != nil {
		return nil, status.Errorf(codes.FailedPrecondition, "the stream %s cannot take part in a transaction: use a unary call, or interactive.Outside", method)
	}
	return open(ctx, desc, cc, method, opts...)
}
