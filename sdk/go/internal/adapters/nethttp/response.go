package nethttp

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"log"
	"maps"
	"net"
	"net/http"
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// maxBuffered is how much of a response the middleware buffers.
const maxBuffered = 1 << 20

type responseState int

const (
	buffering responseState = iota // the handler runs, and nothing has been sent
	implicit                       // it has returned without writing, and the request was finished as a success
	passing                        // writes go to the client
)

// bufferedResponse keeps a response back until the request is prepared.
type bufferedResponse struct {
	http.ResponseWriter
	incoming request.Joined
	inner    *http.Request   // that the handler has got
	ctx      context.Context // of the handler
	client   context.Context // ends when the client is gone
	state    responseState

	outcome   handlerOutcome
	unwatched bool // the framework could hide a failure of the handler

	before http.Header // as the handler found it
	header http.Header // when the handler set the status
	status int
	body   []byte
	err    error // that has replaced the response

	cancelLog func() bool // stops the logging of an error that no response could carry; may be nil
}

func (b *bufferedResponse) WriteHeader(status int) {
	switch {
	case b.status != 0:
	case status < 200 && status != http.StatusSwitchingProtocols:
		b.ResponseWriter.WriteHeader(status)
	case b.state == passing: // the answer to a panic
		b.status = status
		b.ResponseWriter.WriteHeader(status)
	case b.state == implicit: // the framework renders the handler's error
		b.status, b.header = status, b.Header().Clone()
		b.send(b.incoming.Withdraw(status))
	default:
		b.status, b.header = status, b.Header().Clone()
		// A router redirects with these before any of its middlewares runs.
		moved := status == http.StatusMovedPermanently || status == http.StatusTemporaryRedirect || status == http.StatusPermanentRedirect
		b.unwatched = status < http.StatusBadRequest && !moved && b.outcome.lacksAdapter()
	}
}

func (b *bufferedResponse) Write(p []byte) (int, error) {
	b.WriteHeader(http.StatusOK)
	if b.state == buffering && len(b.body)+len(p) <= maxBuffered {
		b.body = append(b.body, p...)
		return len(p), nil
	}

	if b.finish(); b.err != nil {
		return 0, b.err
	}
	return b.ResponseWriter.Write(p)
}

func (b *bufferedResponse) Flush() { _ = b.FlushError() }

func (b *bufferedResponse) FlushError() error {
	b.WriteHeader(http.StatusOK)
	// A gRPC server flushes before it sets the status in a trailer, so success is not known yet.
	if b.state == buffering && strings.HasPrefix(b.header.Get("Content-Type"), "application/grpc") {
		return nil
	}

	if b.finish(); b.err != nil {
		return b.err
	}
	return http.NewResponseController(b.ResponseWriter).Flush()
}

func (b *bufferedResponse) handlerReturned() {
	if effectiveStatus(b.status, b.Header()) == 0 {
		b.finishImplicitly()
	} else {
		b.finish()
	}
}

// finish ends the request and sends the response, unless that has happened.
func (b *bufferedResponse) finish() {
	if b.state == buffering {
		b.WriteHeader(http.StatusOK)
		b.send(b.answer(effectiveStatus(b.status, b.Header())))
	}
}

// answer ends the request. Its work may commit only if both the status and the framework say that it has succeeded.
func (b *bufferedResponse) answer(status int) request.Answer {
	ofFramework, _ := b.outcome.pattern.Load().(string)
	b.incoming.Matched(cmp.Or(b.inner.Pattern, ofFramework))

	switch {
	case b.outcome.failed.Load():
		if answer := b.incoming.Finish(http.StatusInternalServerError); status >= http.StatusBadRequest {
			return answer
		}
		return b.incoming.Withdraw(status)

	case b.unwatched:
		_ = request.From(b.ctx).SetRollbackOnly("the framework could hide a failure", errHiddenFailures) // fails only if the request has ended, and so cannot commit anyway
		answer := b.incoming.Finish(http.StatusInternalServerError)
		answer.Err = errHiddenFailures
		return answer
	}
	return b.incoming.Finish(status)
}

// finishImplicitly ends a request whose handler has written nothing. In net/http that means status 200. But in Echo the
// handler may have returned an error, which is rendered after the middleware. So this prepares, but writes no status:
// a later one still reaches the caller, and WriteHeader then withdraws the receipts.
func (b *bufferedResponse) finishImplicitly() {
	answer := b.answer(http.StatusOK)
	if answer.Err != nil && !insideEcho(b.ResponseWriter) {
		b.status = http.StatusInternalServerError
		b.send(answer)
		return
	}

	if err := answer.Err; err != nil {
		// Writing this error would hide the handler's own. If none follows, the header alone fails the run.
		answer = b.incoming.Withdraw(http.StatusOK)
		b.cancelLog = context.AfterFunc(b.client, func() { log.Print(err) })
	}
	setReceipts(b.Header(), answer.Receipts)
	b.state = implicit
}

// insideEcho recognizes Echo's Response by its hooks. The answer only decides which of two errors the caller gets.
func insideEcho(w http.ResponseWriter) bool {
	switch w := w.(type) {
	case interface {
		Before(func())
		After(func())
	}:
		return true
	case interface{ Unwrap() http.ResponseWriter }:
		return insideEcho(w.Unwrap())
	}
	return false
}

// send passes on what was buffered, or else the error.
func (b *bufferedResponse) send(answer request.Answer) {
	b.state, b.err = passing, answer.Err
	if b.cancelLog != nil {
		b.cancelLog()
	}
	header := b.Header()
	later := maps.Clone(header)
	clear(header)

	if b.err != nil {
		maps.Copy(header, b.before)
		setReceipts(header, answer.Receipts)
		http.Error(b.ResponseWriter, b.err.Error(), answer.Status)
		return
	}

	maps.Copy(header, b.header)
	setReceipts(header, answer.Receipts)
	for name, values := range later {
		if strings.HasPrefix(name, http.TrailerPrefix) { // HTTP/1.1 must know of trailers before it chooses the encoding
			header[name] = values
		}
	}
	b.ResponseWriter.WriteHeader(b.status)
	if len(b.body) > 0 {
		_, b.err = b.ResponseWriter.Write(b.body)
		b.body = nil
	}

	for name, values := range later {
		if _, sent := b.header[name]; !sent && name != wire.ReceiptsName && b.header["Trailer"] != nil {
			header[name] = values
		}
	}
}

// close also runs after a panic, which a middleware further out may answer.
func (b *bufferedResponse) close() {
	b.incoming.Close()
	if b.state != buffering {
		return
	}
	b.state, b.status = passing, 0

	// That answer may even have status 200, and "none" would then tell the caller that all is well. Without the header,
	// an error status is a failed call, and any other fails the run.
	b.Header().Del(wire.ReceiptsName)
	b.Header().Set("Cache-Control", "no-store")
	if receipts := b.incoming.Finish(http.StatusInternalServerError).Receipts; strings.HasPrefix(receipts, "failed") {
		b.Header().Set(wire.ReceiptsName, receipts)
	}
}

func (b *bufferedResponse) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	return nil, nil, fmt.Errorf("concordat: a hijacked connection cannot return receipts; send an ordinary response, or make the call with concordat.Outside if its work may commit alone: %w", http.ErrNotSupported)
}

// CloseNotify is deprecated in net/http, but gin needs it to stream.
func (b *bufferedResponse) CloseNotify() <-chan bool {
	closed := make(chan bool, 1)
	context.AfterFunc(b.client, func() { closed <- true })
	return closed
}

// Unwrap lets an [http.ResponseController] set deadlines.
func (b *bufferedResponse) Unwrap() http.ResponseWriter { return b.ResponseWriter }
