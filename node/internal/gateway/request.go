package gateway

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"io"
	"mime"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"
	"uuid"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/jsonform"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// maxBodyBytes is the size limit of a request body: the largest valid transaction plus JSON overhead.
const maxBodyBytes = fsm.MaxTransactionBytes + 32<<10

// The limits of what rejectLargeBody reads and discards.
const (
	maxDiscardedBytes = 4 << 20
	maxDiscardTime    = 5 * time.Second
)

// call is one request in progress.
type call struct {
	route       *route
	message     proto.Message
	timeout     time.Duration // 0 for a stream without a timeout
	id          string        // transaction id, if the request has one
	generatedID bool          // the gateway generated id, so the client cannot retry until it learns it
	since       *uint64       // the request's since, if any
	mutates     bool          // the request may take effect even if the client stops waiting
}

// read checks a request and reads its query or body.
func (g *Gateway) read(w http.ResponseWriter, r *http.Request, route *route, path map[string]string, caller *access.Caller) (c *call, err error) {
	c = &call{route: route, message: route.request.New().Interface(), id: path["id"]}
	if c.timeout, err = timeoutOf(r.Header); err != nil {
		return nil, err
	}
	if c.timeout == 0 && !route.descriptor.IsStreamingServer() {
		c.timeout = rpc.DefaultDeadline
	}
	switch {
	case route.method != http.MethodPost && r.ContentLength != 0:
		err = rpc.FieldErrorf("request", "no body with "+r.Method, "one")
	case route.method != http.MethodPost:
		err = jsonform.ParseQuery(r.URL.RawQuery, c.message, route.onlyInPath...)
	case r.URL.RawQuery != "":
		err = rpc.FieldErrorf("query", "no parameters in a POST", "%s", printable(r.URL.RawQuery))
	default:
		err = g.readBody(w, r, c, caller)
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
	// Clear the read deadline, which would otherwise cancel a long call.
	_ = http.NewResponseController(w).SetReadDeadline(time.Time{})
	return c, g.identify(c, r.Header, caller.IDPrefix())
}

func (g *Gateway) readBody(w http.ResponseWriter, r *http.Request, c *call, caller *access.Caller) error {
	if err := CheckContent(r.Header); err != nil {
		return err
	}
	limit := "at most " + strconv.Itoa(maxBodyBytes) + " bytes"
	if r.ContentLength > maxBodyBytes {
		return httpErrorf(http.StatusRequestEntityTooLarge, "request", limit, "%d bytes", r.ContentLength)
	}
	evicted := make(chan struct{})
	share := g.bodies.Take(caller.String(), 0, func() {
		_ = http.NewResponseController(w).SetReadDeadline(time.Now())
		close(evicted)
	})
	text, err := io.ReadAll(chargedReader{http.MaxBytesReader(w, r.Body, maxBodyBytes), share})
	if !share.Release() {
		<-evicted // w is valid only until the handler returns
		w.Header().Set("Connection", "close")
		return rpc.Errorf(rpc.ReasonOverloaded, "this node holds %d MiB of incomplete requests, its limit; try again later, or at another node", maxIncompleteBytes>>20)
	}
	switch _, tooLong := errors.AsType[*http.MaxBytesError](err); {
	case tooLong:
		return httpErrorf(http.StatusRequestEntityTooLarge, "request", limit, "more")
	case err != nil:
		return rpc.FieldErrorf("request", "a whole body", "one that ended early: %v", err)
	case len(text) == 0 && c.route.bodyless:
		return nil
	}
	return jsonform.Parse(text, c.message, c.route.onlyInPath...)
}

// rejectLargeBody answers with err while the client may still be sending its body.
//
// Many clients read the response only after they have sent the whole request. If the node closed the connection with
// unread data, TCP would reset it, and they would never see the explanation. So the node discards the rest of the body,
// within limits (RFC 9112, section 9.6). Only an authenticated client gets this far.
func rejectLargeBody(w http.ResponseWriter, r *http.Request, err error) {
	// The errors below mean that the client has gone or exceeds the limits. The connection is closed in any case.
	control := http.NewResponseController(w)
	_ = control.EnableFullDuplex()
	w.Header().Set("Connection", "close")
	writeError(w, err)
	_ = control.Flush()

	_ = control.SetReadDeadline(time.Now().Add(maxDiscardTime))
	_, _ = io.CopyN(io.Discard, r.Body, maxDiscardedBytes)
}

// chargedReader adds the bytes that it reads to a share.
type chargedReader struct {
	io.Reader
	share *limit.Share
}

func (r chargedReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	r.share.Add(n)
	return n, err
}

// CheckContent accepts only JSON. This prevents cross-site request forgery: a browser cannot send that content
// type to another origin without a CORS preflight.
func CheckContent(h http.Header) error {
	const limit = "application/json, in UTF-8 and not compressed"
	for _, coding := range h.Values("Content-Encoding") {
		if coding != "" && coding != "identity" {
			return httpErrorf(http.StatusUnsupportedMediaType, "Content-Encoding", limit, "%s", printable(coding))
		}
	}
	kinds := h.Values("Content-Type")
	if len(kinds) == 0 {
		return httpErrorf(http.StatusUnsupportedMediaType, "Content-Type", limit, "nothing")
	}
	kind, parameters, err := mime.ParseMediaType(kinds[0])
	charset := parameters["charset"]
	if err != nil || len(kinds) > 1 || kind != contentJSON || charset != "" && !strings.EqualFold(charset, "utf-8") {
		return httpErrorf(http.StatusUnsupportedMediaType, "Content-Type", limit, "%s", printable(strings.Join(kinds, ", ")))
	}
	return nil
}

// identify sets c.id and the related fields. A Submit takes its id from the body or the idempotency key. If it
// has neither, the gateway generates one, so that an error response can include it.
func (g *Gateway) identify(c *call, h http.Header, idPrefix string) error {
	switch m := c.message.(type) {
	case *pb.SubmitRequest:
		id, err := idOfKey(h, idPrefix)
		if err != nil {
			return err
		}
		if id != nil && m.Id != nil && m.GetId() != *id {
			return rpc.FieldErrorf("id", "the id of the "+keyHeader+" header, "+*id+", or none", "%s", printable(m.GetId()))
		}
		m.Id = cmp.Or(id, m.Id)
		if m.Id == nil && m.GetRun() == "" { // a run is valid only with its own id
			c.generatedID = true
			m.Id = new(idPrefix + uuid.NewV7().String())
			m.Since = cmp.Or(m.Since, new(g.cfg.Index()))
		}
		c.id = m.GetId()
		c.since = m.Since
		c.mutates = true
	case *pb.AbortRequest:
		c.since = m.Since
		c.mutates = true
	case *pb.ResolveRequest, *pb.ReleaseRequest:
		c.mutates = true
	}
	return nil
}

// keyHeader is defined by the IETF draft "The Idempotency-Key HTTP Header Field". The draft requires a quoted
// string; the gateway also accepts an unquoted one.
const keyHeader = "Idempotency-Key"

// idOfKey returns the transaction id for the idempotency key, or nil if there is no key. A key that is a valid id
// with the caller's prefix is used as is; any other key is hashed.
func idOfKey(h http.Header, idPrefix string) (*string, error) {
	values := h.Values(keyHeader)
	if len(values) == 0 {
		return nil, nil
	}
	key := values[0]
	closed := true
	if quoted, ok := strings.CutPrefix(key, `"`); ok {
		key, closed = strings.CutSuffix(quoted, `"`)
		key = strings.NewReplacer(`\"`, `"`, `\\`, `\`).Replace(key)
	}
	if key == "" || !closed || len(values) > 1 {
		return nil, rpc.FieldErrorf(keyHeader, "one string that is not empty, such as \"order-42\"", "%s", printable(strings.Join(values, ", ")))
	}
	if fsm.CheckID(keyHeader, key) != nil || !strings.HasPrefix(key, idPrefix) {
		hash := sha256.Sum256([]byte(key))
		key = idPrefix + "key-" + hex.EncodeToString(hash[:16])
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
)

var (
	grpcTimeoutForm = regexp.MustCompile(`^[0-9]{1,8}[HMSmun]$`)
	grpcUnits       = strings.NewReplacer("H", "h", "M", "m", "S", "s", "m", "ms", "u", "us", "n", "ns")
)

// timeoutOf returns how long the client waits, or 0 if it does not say. This does not limit the transaction, which
// has its own timeout.
func timeoutOf(h http.Header) (time.Duration, error) {
	own, grpc := h.Values(timeoutHeader), h.Values(grpcTimeoutHeader)
	switch {
	case len(own) > 0 && len(grpc) > 0:
		return 0, rpc.FieldErrorf(timeoutHeader, "either this or "+grpcTimeoutHeader, "both")
	case len(own)+len(grpc) > 1:
		return 0, rpc.FieldErrorf(timeoutHeader, "a single value", "several")
	case len(own) == 1:
		if d, err := time.ParseDuration(own[0]); err == nil && d >= minTimeout && d <= maxTimeout {
			return d, nil
		}
		return 0, rpc.FieldErrorf(timeoutHeader, "a duration of 1ms to 1h, such as 5s", "%s", printable(own[0]))
	case len(grpc) == 1:
		d, err := time.ParseDuration(grpcUnits.Replace(grpc[0]))
		if err == nil && d >= minTimeout && d <= maxTimeout && grpcTimeoutForm.MatchString(grpc[0]) {
			return d, nil
		}
		return 0, rpc.FieldErrorf(grpcTimeoutHeader, "at most 8 digits and a unit of H, M, S, m, u or n, in all 1ms to 1h, such as 5S", "%s", printable(grpc[0]))
	}
	return 0, nil
}
