package gateway

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"net/http"
	"strconv"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/code"
	"google.golang.org/grpc/codes"

	"github.com/concordat-tx/concordat/rpc"
)

const (
	// statusClientClosed is nginx's status for a client that has disconnected.
	statusClientClosed = 499
	// minRetryAfter is the lowest value of the header Retry-After.
	minRetryAfter = time.Second
	// deadlineSlack allows for the gRPC server's deadline expiring slightly before the gateway's.
	deadlineSlack = 100 * time.Millisecond
)

// statuses maps gRPC codes to HTTP statuses. UNKNOWN means an unknown outcome of a transaction that the client
// sent without an id. It maps to 409 because a retry would be unsafe, and many clients automatically retry 408,
// 429 and 5xx.
var statuses = map[codes.Code]int{
	codes.InvalidArgument:    http.StatusBadRequest,
	codes.Unauthenticated:    http.StatusUnauthorized,
	codes.PermissionDenied:   http.StatusForbidden,
	codes.NotFound:           http.StatusNotFound,
	codes.AlreadyExists:      http.StatusConflict,
	codes.FailedPrecondition: http.StatusConflict,
	codes.ResourceExhausted:  http.StatusTooManyRequests,
	codes.Canceled:           statusClientClosed,
	codes.DeadlineExceeded:   http.StatusGatewayTimeout,
	codes.Unavailable:        http.StatusServiceUnavailable,
	codes.Unknown:            http.StatusConflict,
	codes.Unimplemented:      http.StatusNotImplemented,
}

// httpError is an error with an explicit HTTP status.
type httpError struct {
	cause  *rpc.Error
	status int
}

func (r *httpError) Error() string { return r.cause.Error() }
func (r *httpError) Unwrap() error { return r.cause }

func httpErrorf(status int, field, limit, got string, args ...any) error {
	return &httpError{rpc.FieldErrorf(field, limit, got, args...), status}
}

// StatusOf returns the HTTP status for an error.
func StatusOf(err error) int {
	if r, ok := errors.AsType[*httpError](err); ok {
		return r.status
	}
	return cmp.Or(statuses[rpc.ReasonOf(err).Code()], http.StatusInternalServerError)
}

// wireError is the JSON form of an error.
type wireError struct {
	Code    string            `json:"code"`
	Message string            `json:"message"`
	Details map[string]string `json:"details"`
}

func newWireError(err error) wireError {
	e := rpc.FromError(err)
	c := &call{} // a request that was not read
	if failed, ok := errors.AsType[*callError](err); ok {
		c = failed.call
	}

	details := map[string]string{}
	maps.Copy(details, e.Details)
	for name, value := range map[string]string{
		"reason": string(e.Reason), "field": e.Field, "limit": e.Limit, "txn": e.Txn, "participant": e.Participant,
		"leader_id": e.LeaderID, "leader_address": e.LeaderAddress,
		"action": string(c.nextAction(e.Reason)), "rejected": strconv.FormatBool(c.rejected(e.Reason)),
	} {
		if value != "" {
			details[name] = value
		}
	}
	// The message may quote input that is not valid UTF-8.
	return wireError{code.Code(e.Reason.Code()).String(), strings.ToValidUTF8(e.Message, "\uFFFD"), details}
}

// writeError writes an error response.
func writeError(w http.ResponseWriter, err error) {
	e := rpc.FromError(err)
	status := StatusOf(err)
	h := w.Header()
	h.Set("Content-Type", contentJSON)
	h.Set("X-Content-Type-Options", "nosniff")
	switch status {
	case http.StatusUnauthorized:
		h.Set("WWW-Authenticate", "Bearer")
	case http.StatusServiceUnavailable, http.StatusTooManyRequests:
		h.Set("Retry-After", strconv.Itoa(int(math.Ceil(max(e.RetryAfter, minRetryAfter).Seconds()))))
	}
	line, _ := json.Marshal(newWireError(err)) // strings cannot fail
	h.Set("Content-Length", strconv.Itoa(len(line)+1))
	w.WriteHeader(status)
	_, _ = w.Write(append(line, '\n')) // fails only if the client has gone
}

// wrongMethod sets the header Allow and returns an error with status 405.
func wrongMethod(w http.ResponseWriter, r *http.Request, methods ...string) error {
	allowed := strings.Join(methods, ", ")
	w.Header().Set("Allow", allowed)
	e := rpc.Errorf(rpc.ReasonUnimplemented, "%s takes %s, got %s", printable(r.URL.Path), allowed, printable(r.Method))
	return &httpError{e, http.StatusMethodNotAllowed}
}

// printable escapes and truncates client input for use in an error message.
func printable(text string) string {
	const maxLen = 80
	quoted := strconv.QuoteToASCII(text)
	quoted = quoted[1 : len(quoted)-1]
	if len(quoted) > maxLen {
		return quoted[:maxLen] + "…"
	}
	return quoted
}

// annotate adds to the error of a call the id and since value that the client needs to learn the outcome. It turns
// errors caused by the request's timeout into DEADLINE. err may be nil.
func (c *call) annotate(ctx context.Context, err error) error {
	if err == nil {
		return nil
	}
	e := *rpc.FromError(err)
	if c.generatedID && !e.Definite() && !errors.Is(ctx.Err(), context.Canceled) { // Canceled: the client disconnected
		return &callError{&rpc.UnknownOutcome{ID: c.id, Since: *c.since, Err: errors.New(e.Message)}, c}
	}
	deadline, ok := ctx.Deadline()
	if ok && time.Until(deadline) < deadlineSlack && (e.Reason == rpc.ReasonOutcomeUnknown || e.Reason == rpc.ReasonCancelled || e.Reason == rpc.ReasonDeadline) {
		e.Reason = rpc.ReasonDeadline
		e.Message = fmt.Sprintf("no answer within %s (%s)", c.timeout, timeoutHeader)
		if c.mutates && c.id != "" {
			e.Message += fmt.Sprintf("; transaction %s continues: get it, or repeat the request with the same id, to learn its outcome", c.id)
		}
	}
	if e.Txn == "" && !e.Definite() {
		e.Txn = c.id
	}
	if e.Txn != "" && e.Txn == c.id && c.since != nil && !e.Definite() {
		details := map[string]string{"since": strconv.FormatUint(*c.since, 10)}
		maps.Copy(details, e.Details)
		e.Details = details
	}
	return &callError{&e, c}
}
