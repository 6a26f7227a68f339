package concordat

import (
	"io"
	"net/http"
	"strings"
)

// Transport returns a transport that passes the run of a request's context on to services, and collects their receipts.
// If base is nil, it uses [http.DefaultTransport]. Outside a run it works like base.
//
// A call without a response, or with a status of 400 or more, leaves nothing, and the run may continue. Any other
// response must have receipts, or the call fails with [ErrMissingReceipt]. So make calls to servers that take no part
// with a [Local] context.
func Transport(base http.RoundTripper) http.RoundTripper { return &transport{base} }

type transport struct{ base http.RoundTripper }

func (t *transport) next() http.RoundTripper {
	if t.base == nil {
		return http.DefaultTransport
	}
	return t.base
}

// CloseIdleConnections is called by [http.Client.CloseIdleConnections].
func (t *transport) CloseIdleConnections() {
	(&http.Client{Transport: t.next()}).CloseIdleConnections()
}

func (t *transport) RoundTrip(req *http.Request) (*http.Response, error) {
	call, err := StartCall(req.Context())
	if err != nil {
		if req.Body != nil {
			req.Body.Close()
		}
		return nil, err
	}
	if call == nil {
		return t.next().RoundTrip(req)
	}

	req = req.Clone(req.Context())
	if req.Header == nil {
		req.Header = http.Header{}
	}
	req.Header.Del(TransactionHeader)
	if call.Header != "" {
		req.Header.Set(TransactionHeader, call.Header)
	}

	resp, err := t.next().RoundTrip(req)
	if err != nil {
		_ = call.Finish(0, nil, err.Error)
		return nil, err
	}

	err = call.Finish(effectiveStatus(resp.StatusCode, resp.Header), resp.Header[ReceiptsHeader], func() string { return describe(req, resp) })
	if err != nil {
		resp.Body.Close()
		return nil, err
	}
	return resp, nil
}

// describe consumes a response that the application will not get.
func describe(req *http.Request, resp *http.Response) string {
	text := req.Method + " " + req.URL.Redacted() + ": " + resp.Status
	if resp.StatusCode >= http.StatusBadRequest && resp.Header.Get("Content-Encoding") == "" {
		body, _ := io.ReadAll(io.LimitReader(resp.Body, 1024))
		text += ": " + strings.TrimSpace(string(body))
	}
	return text
}
