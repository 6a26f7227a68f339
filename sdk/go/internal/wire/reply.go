package wire

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"
)

// The library sends calls through an adapter for the application's HTTP or RPC client. For each transmission, it gives
// the adapter a Try and gets back a Reply. RPC adapters translate their results to HTTP statuses, so the rules in this
// file apply to every transport.

// Try contains the instructions for sending a call once. See adapter.Try for the fields.
type Try struct {
	Header        http.Header
	KeepBody      bool
	NewConnection bool
}

// Reply is the response to a Try. See adapter.Reply for the fields.
type Reply struct {
	Status        int
	Receipts      []string
	Target        string
	Describe      func() string
	ConnectFailed bool
}

// statusCanceled is the status of an RPC that was canceled.
const statusCanceled = 499

// ReportedStatus returns the status for the caller's report, which is 0 if no service has answered. An RPC client gives
// a call that the application has canceled a status of its own.
func (reply Reply) ReportedStatus() int {
	if reply.Status == statusCanceled && len(reply.Receipts) == 0 {
		return 0
	}
	return reply.Status
}

// A SendFunc sends one request through an adapter's client.
type SendFunc func(context.Context, Try) Reply

// IsRefusal reports whether the service has refused to join the transaction.
func (reply Reply) IsRefusal() bool {
	_, refused := ParseRefusal(reply.Receipts)
	return refused && reply.Status == http.StatusForbidden
}

// IsOutage reports whether the service was unable to take part in the transaction. Status 500 is excluded, because many
// services use it for business errors.
func (reply Reply) IsOutage() bool {
	return reply.IsRefusal() || slices.Contains([]int{http.StatusBadGateway, http.StatusServiceUnavailable, http.StatusGatewayTimeout}, reply.Status)
}

// describe returns the target, the status and the service's reason, or the start of the body if there is no reason.
func (reply Reply) describe(reason string) string {
	if reason != "" {
		return reply.Source() + ": " + reason
	}
	if reply.Describe == nil {
		return reply.Source()
	}
	return Printable(reply.target() + ": " + reply.Describe())
}

// Source returns the target and status without consuming the body.
func (reply Reply) Source() string { return fmt.Sprint(reply.target(), ": ", reply.Status) }

func (reply Reply) target() string { return cmp.Or(reply.Target, "the service") }

// Succeeded reports whether a request's work may commit if its response has this status.
func Succeeded(status int) bool { return 0 < status && status < http.StatusBadRequest }

// Moved reports whether the status is a redirect that implies the handler did no work. It excludes 302 and 303, which
// handlers often send after a write.
func Moved(status int) bool {
	return status == http.StatusMovedPermanently || status == http.StatusTemporaryRedirect || status == http.StatusPermanentRedirect
}
