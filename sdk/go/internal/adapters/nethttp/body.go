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

var errRedirectRejected = errors.New("the HTTP client has discarded a redirect without following it. To stop at a redirect, " +
	"return http.ErrUseLastResponse from CheckRedirect, and make concordat.Transport the outermost transport")

// watchedBody detects errors that reach the application after the transport has already accepted the response's
// receipts. The application considers such a call failed, so its writes must not commit.
type watchedBody struct {
	io.ReadCloser
	redirect    bool
	undelivered func(cause error)
	closed      atomic.Bool
}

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
		b.undelivered(fmt.Errorf("the body of a response broke off: %w", err))
	}
	return n, err
}

// Close detects rejected redirects. A transport never sees the result of CheckRedirect, but if http.Client closes the
// body itself, it is about to either follow the redirect or return an error. Close assumes an error, and the next call
// clears it if the redirect is followed.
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
