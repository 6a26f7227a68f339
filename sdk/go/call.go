package concordat

import (
	"context"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

// The headers that an adapter passes between caller and service.
const (
	TransactionHeader = "Concordat-Transaction" // of a request
	ReceiptsHeader    = "Concordat-Receipts"    // of its response
)

// An OutgoingCall is one request to a service; see [StartCall]. It is not safe for concurrent use.
type OutgoingCall struct {
	// Header replaces the request's [TransactionHeader]. If it is empty, as for [Local] work, remove that header: a proxy
	// may have copied it from the incoming request.
	Header string

	call *request.Call // nil if the call takes no part, or is finished
}

// StartCall begins a call to a service. It is for adapters of clients that cannot use [Transport]. Each request is a
// call of its own, also one that follows a redirect.
//
// If the call is nil, ctx has nothing to do with a transaction: send the request unchanged. Otherwise the run cannot
// commit until the call is finished. After an error, do not send the request.
func StartCall(ctx context.Context) (*OutgoingCall, error) {
	if request.IsLocal(ctx) {
		return &OutgoingCall{}, nil
	}
	r := request.From(ctx)
	if r == nil {
		return nil, nil
	}

	switch call, err := r.Call(); {
	case err != nil:
		return nil, err
	case call == nil:
		return &OutgoingCall{}, nil
	default:
		return &OutgoingCall{Header: call.Header.Value, call: call}, nil
	}
}

// Finish records the response. status is its HTTP status, or 0 if there is none. For an RPC it is 200 after a success,
// 403 after PERMISSION_DENIED, and otherwise 500. receipts has all values of [ReceiptsHeader].
//
// An error means that the run cannot commit; return it instead of the response. Only then is describe called. It should
// return the target, the status and the start of the body.
func (c *OutgoingCall) Finish(status int, receipts []string, describe func() string) error {
	call := c.call
	if call == nil {
		return nil
	}
	c.call = nil
	return call.End(status, receipts, describe)
}
