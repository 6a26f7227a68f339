package gateway

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"io"
	"mime"
	"net/http"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/google/uuid"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/jsonform"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// MaxBodyBytes bounds a body: the largest legal transaction, and room for the
// names, the punctuation and the line breaks around its payloads.
const MaxBodyBytes = fsm.MaxTransactionBytes + 32<<10

// call is one request in progress.
type call struct {
	message proto.Message
	// id is the transaction that the request is about, if it is about one.
	id string
	// madeID: the gateway made the id, so the client can repeat the request only
	// once it has learned that.
	madeID bool
	// since goes with an id that the gateway made or the client gave.
	since *uint64
	// changes: the work goes on when the client does not wait for it.
	changes bool
	timeout time.Duration
}

// read checks a request and reads its query or body.
func (g *Gateway) read(w http.ResponseWriter, r *http.Request, route *route, path map[string]string) (c *call, err error) {
	c = &call{message: route.request.New().Interface()}
	if c.timeout, err = timeoutOf(r.Header); err != nil {
		return nil, err
	}
	fromPath := route.fromPath
	if route.rpc == pb.Coordinator_Retry_FullMethodName {
		fromPath = []string{"id", "participant"} // a retry is about one of them
	}
	switch {
	case route.method != http.MethodPost && r.ContentLength != 0:
		err = rpc.FieldErrorf("request", "no body with "+r.Method, "one")
	case route.method != http.MethodPost:
		err = jsonform.ParseQuery(r.URL.RawQuery, c.message, fromPath...)
	case r.URL.RawQuery != "":
		err = rpc.FieldErrorf("query", "no parameters beside a body", "%s", printable(r.URL.RawQuery))
	default:
		var text []byte
		if text, err = readBody(w, r); err == nil && !(len(text) == 0 && route.bodyless) {
			err = jsonform.Parse(text, c.message, fromPath...)
		}
	}
	if err != nil {
		return nil, err
	}
	for name, value := range path {
		if !utf8.ValidString(value) {
			return nil, rpc.FieldErrorf(name, "UTF-8", "%s", strconv.QuoteToASCII(value))
		}
		m := c.message.ProtoReflect()
		m.Set(m.Descriptor().Fields().ByName(protoreflect.Name(name)), protoreflect.ValueOfString(value))
	}
	// The body is read: the connection's deadline for that would end the call.
	_ = http.NewResponseController(w).SetReadDeadline(time.Time{}) // a test's recorder has none
	return c, g.identify(c, path, r.Header)
}

func readBody(w http.ResponseWriter, r *http.Request) ([]byte, error) {
	if err := checkContent(r.Header); err != nil {
		return nil, err
	}
	limit := "at most " + strconv.Itoa(MaxBodyBytes) + " bytes"
	if r.ContentLength > MaxBodyBytes {
		w.Header().Set("Connection", "close")
		return nil, refuse(http.StatusRequestEntityTooLarge, "request", limit, "%d bytes", r.ContentLength)
	}
	text, err := io.ReadAll(http.MaxBytesReader(w, r.Body, MaxBodyBytes))
	if _, tooLong := errors.AsType[*http.MaxBytesError](err); tooLong {
		return nil, refuse(http.StatusRequestEntityTooLarge, "request", limit, "more")
	}
	if err != nil {
		return nil, refuse(http.StatusBadRequest, "request", "a whole body", "one that ended early: %v", err)
	}
	return text, nil
}

// checkContent admits JSON only. A form on some other site can send no such
// type without asking first, so nothing is done on behalf of a stranger's page.
func checkContent(h http.Header) error {
	const limit = "application/json, in UTF-8 and not compressed"
	for _, coding := range h.Values("Content-Encoding") {
		if coding != "" && coding != "identity" {
			return refuse(http.StatusUnsupportedMediaType, "Content-Encoding", limit, "%s", printable(coding))
		}
	}
	kinds := h.Values("Content-Type")
	if len(kinds) == 0 {
		return refuse(http.StatusUnsupportedMediaType, "Content-Type", limit, "nothing")
	}
	kind, parameters, err := mime.ParseMediaType(kinds[0])
	charset := parameters["charset"]
	if err != nil || len(kinds) > 1 || kind != contentJSON || charset != "" && !strings.EqualFold(charset, "utf-8") {
		return refuse(http.StatusUnsupportedMediaType, "Content-Type", limit, "%s", printable(strings.Join(kinds, ", ")))
	}
	return nil
}

// identify notes which transaction a call is about. The id of a new one is the
// body's or that of the idempotency key; without either it is made here, so that
// the client learns it even if the answer is lost.
func (g *Gateway) identify(c *call, path map[string]string, h http.Header) error {
	c.id = path["id"]
	switch m := c.message.(type) {
	case *pb.SubmitRequest:
		id, err := idOfKey(h)
		if err != nil {
			return err
		}
		if id != nil && m.Id != nil && m.GetId() != *id {
			return rpc.FieldErrorf("id", "the id of the "+keyHeader+" header, "+*id+", or none", "%s", printable(m.GetId()))
		}
		if id != nil {
			m.Id = id
		}
		if m.Id == nil {
			c.madeID, m.Id = true, proto.String(uuid.Must(uuid.NewV7()).String())
			if m.Since == nil {
				m.Since = proto.Uint64(g.cfg.Index())
			}
		}
		c.id, c.since, c.changes = m.GetId(), m.Since, true
	case *pb.AbortRequest:
		c.since, c.changes = m.Since, true
	case *pb.ResolveRequest:
		c.changes = true
	}
	return nil
}

// keyHeader carries the client's idempotency key, as in the IETF draft "The
// Idempotency-Key HTTP Header Field": a quoted string; one without quotes is taken too.
const keyHeader = "Idempotency-Key"

// idOfKey is the transaction id that a request's idempotency key stands for, or nil
// without a key. A key that is a valid id is the id itself; any other is hashed, in
// the same way at every node.
func idOfKey(h http.Header) (*string, error) {
	values := h.Values(keyHeader)
	if len(values) == 0 {
		return nil, nil
	}
	key, closed := values[0], true
	if quoted, ok := strings.CutPrefix(key, `"`); ok {
		key, closed = strings.CutSuffix(quoted, `"`)
		key = strings.NewReplacer(`\"`, `"`, `\\`, `\`).Replace(key)
	}
	if key == "" || !closed || len(values) > 1 {
		return nil, rpc.FieldErrorf(keyHeader, "one string that is not empty, such as \"order-42\"", "%s", printable(strings.Join(values, ", ")))
	}
	if fsm.CheckID(keyHeader, key) != nil {
		hash := sha256.Sum256([]byte(key))
		key = "key-" + hex.EncodeToString(hash[:16])
	}
	return &key, nil
}

const (
	// timeoutHeader is how long the client waits, as a duration: 5s, 1m30s.
	timeoutHeader = "Request-Timeout"
	// grpcTimeoutHeader is the same in gRPC's form: at most 8 digits and a unit, 5S, 100m.
	grpcTimeoutHeader = "Grpc-Timeout"

	minTimeout = time.Millisecond
	maxTimeout = time.Hour

	timeoutLimit     = "a duration of 1ms to 1h, such as 5s"
	grpcTimeoutLimit = "at most 8 digits and a unit of H, M, S, m, u or n, in all 1ms to 1h, such as 5S"
)

var grpcUnits = map[byte]time.Duration{
	'H': time.Hour, 'M': time.Minute, 'S': time.Second, 'm': time.Millisecond, 'u': time.Microsecond, 'n': time.Nanosecond,
}

// hasTimeout reports whether the client says how long it waits: of a stream
// that has an end only then.
func hasTimeout(h http.Header) bool {
	return len(h.Values(timeoutHeader))+len(h.Values(grpcTimeoutHeader)) > 0
}

// timeoutOf is how long a call may take. The transaction itself goes on
// without the client; its own budget is the field timeout.
func timeoutOf(h http.Header) (time.Duration, error) {
	own, grpc := h.Values(timeoutHeader), h.Values(grpcTimeoutHeader)
	switch {
	case len(own)+len(grpc) == 0:
		return rpc.DefaultDeadline, nil
	case len(own) > 0 && len(grpc) > 0:
		return 0, rpc.FieldErrorf(timeoutHeader, "either this or "+grpcTimeoutHeader, "both")
	case len(own)+len(grpc) > 1:
		return 0, rpc.FieldErrorf(timeoutHeader, "at most once", "it twice")
	case len(own) == 1:
		d, err := time.ParseDuration(own[0])
		if err != nil || d < minTimeout || d > maxTimeout {
			return 0, rpc.FieldErrorf(timeoutHeader, timeoutLimit, "%s", printable(own[0]))
		}
		return d, nil
	}
	d, ok := grpcTimeout(grpc[0])
	if !ok || d < minTimeout || d > maxTimeout {
		return 0, rpc.FieldErrorf(grpcTimeoutHeader, grpcTimeoutLimit, "%s", printable(grpc[0]))
	}
	return d, nil
}

func grpcTimeout(text string) (time.Duration, bool) {
	if len(text) < 2 || len(text) > 9 {
		return 0, false
	}
	unit, ok := grpcUnits[text[len(text)-1]]
	n, err := strconv.ParseUint(text[:len(text)-1], 10, 32)
	if !ok || err != nil || time.Duration(n) > maxTimeout/unit {
		return 0, false
	}
	return time.Duration(n) * unit, true
}
