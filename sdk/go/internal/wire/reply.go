package wire

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"
)

// Try is one request of a call. Package concordat documents its fields.
type Try struct {
	Header        http.Header
	KeepBody      bool
	NewConnection bool
}

// Reply is the response to a Try. Package concordat documents its fields.
type Reply struct {
	Status        int
	Receipts      []string
	Target        string
	Describe      func() string
	ConnectFailed bool
}

// A SendFunc is an adapter's way to send one try.
type SendFunc func(context.Context, Try) Reply

// IsRefusal reports whether the service has refused to join.
func (reply Reply) IsRefusal() bool {
	_, refused := ParseRefusal(reply.Receipts)
	return refused && reply.Status == http.StatusForbidden
}

// IsOutage reports whether the service could not take part. Status 500 does not say that: many services decline with it.
func (reply Reply) IsOutage() bool {
	return reply.IsRefusal() || slices.Contains([]int{http.StatusBadGateway, http.StatusServiceUnavailable, http.StatusGatewayTimeout}, reply.Status)
}

// describe returns the target, the status, and the service's reason. Without a reason, the start of the body may explain.
func (reply Reply) describe(reason string) string {
	if reason != "" {
		return reply.Source() + ": " + reason
	}
	if reply.Describe == nil {
		return reply.Source()
	}
	return Printable(reply.target() + ": " + reply.Describe())
}

// Source returns the target and the status. It leaves the body to the application.
func (reply Reply) Source() string { return fmt.Sprint(reply.target(), ": ", reply.Status) }

func (reply Reply) target() string { return cmp.Or(reply.Target, "the service") }

// Succeeded reports whether the work of a response with this status may commit.
func Succeeded(status int) bool { return 0 < status && status < http.StatusBadRequest }

// Moved reports whether a status says that nothing was done, and that the request belongs elsewhere.
func Moved(status int) bool {
	return status == http.StatusMovedPermanently || status == http.StatusTemporaryRedirect || status == http.StatusPermanentRedirect
}
