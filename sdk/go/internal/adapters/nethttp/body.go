package nethttp

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"runtime"
	"slices"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

var errRedirectRejected = errors.New("the HTTP client discarded a redirect without following it. To stop at a redirect, return " +
	"http.ErrUseLastResponse from CheckRedirect, and make concordat.Transport the outermost transport")

// watchedBody detects errors that reach the application after the transport has already accepted the response's
// receipts. The application considers such a call failed, so its writes must not commit.
//
// For example, the connection breaks while the application is reading the body. If the application then repeated the
// call, the work of both calls would commit.
type watchedBody struct {
	io.ReadCloser
	redirect    bool              // the response has a 3xx status
	undelivered func(cause error) // reports the error, which prevents the commit if the call wrote any data
	closed      atomic.Bool       // read errors after Close are the application's own doing
}

// watchBody replaces the body of resp with a watchedBody.
func watchBody(ctx context.Context, call request.Call, resp *http.Response) {
	// After an upgrade, the body is a connection that must stay writable.
	if resp.Body == nil || resp.StatusCode == http.StatusSwitchingProtocols {
		return
	}

	receipts := slices.Clone(resp.Header[wire.ReceiptsName])
	resp.Body = &watchedBody{
		ReadCloser:  resp.Body,
		redirect:    resp.StatusCode/100 == 3,
		undelivered: func(cause error) { call.Undelivered(ctx, receipts, cause) },
	}
}

func (b *watchedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if err != nil && err != io.EOF && !b.closed.Load() {
		b.undelivered(fmt.Errorf("a response body was cut off: %w", err))
	}
	return n, err
}

// Close detects a redirect that the client's CheckRedirect function rejects, which the application sees as an error.
//
// A transport never learns the result of CheckRedirect. It can only observe that http.Client itself closes the body of
// a redirect, which happens both before following the redirect and before returning an error. Close therefore assumes
// an error. If the client does follow the redirect, the resulting request clears the error.
func (b *watchedBody) Close() error {
	if first := !b.closed.Swap(true); first && b.redirect && insideClientDo() {
		b.undelivered(errRedirectRejected)
	}
	return b.ReadCloser.Close()
}

// insideClientDo reports whether [http.Client.Do] is among the nearest callers. Get and Post use it too.
func insideClientDo() bool {
	var callers [32]uintptr
	frames := runtime.CallersFrames(callers[:runtime.Callers(2, callers[:])])
	for {
		frame, more := frames.Next()
		if found := frame.Function == "net/http.(*Client).Do"; found || !more {
			return found
		}
	}
}
