package nethttp

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// This file is the client side of the net/http adapter. It only sends requests; the request package signs each call and
// checks the receipts in the response. One call may be sent several times, for example until it reaches the replica
// that holds the run's open branch. Each transmission is called a try.

// Transport propagates the run from each request's context to the service being called. See concordat.Transport.
func Transport(base http.RoundTripper, destinations wire.Destinations) http.RoundTripper {
	request.HasWrapped.Store(true) // a service that wraps no pool or client is treated as misconfigured
	return &transport{base, destinations}
}

type transport struct {
	base         http.RoundTripper
	destinations wire.Destinations
}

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
	c := &httpCall{next: t.next(), req: req, getBody: req.GetBody}
	call := request.Call{
		Method: req.Method, Host: req.URL.Host, URL: req.URL, Destinations: t.destinations, Header: req.Header,
		Send: c.send, EndHold: holdEnder(c.next, req), Repeatable: !hasBody(req) || req.GetBody != nil,
	}

	// If this request results from a redirect, walk back to the original request and collect the receipts along the
	// way. The application sees the chain as one call, so if this request fails, the work done by the earlier requests
	// must not commit.
	first := req
	for ; first.Response != nil && first.Response.Request != nil; first = first.Response.Request {
		call.Redirects = append(call.Redirects, first.Response.Header[wire.ReceiptsName]...)
	}
	call.CrossOrigin = first != req && origin(first.URL) != origin(req.URL)

	if err := call.Do(req.Context()); err != nil {
		// The error replaces the response. A RoundTripper must close the request body even if it sent nothing.
		if c.resp != nil {
			c.resp.Body.Close()
		}
		if !c.usedBody && req.Body != nil {
			req.Body.Close()
		}
		return nil, err
	}

	// The receipts have been accepted, so the service's work will commit with the run. If reading the body then fails,
	// the application will believe that the call failed, so the library must be told about the error.
	if c.err == nil && request.InTransaction(req.Context()) {
		watchBody(req.Context(), call, c.resp)
	}
	return c.resp, c.err
}

// origin returns a URL's scheme, host and port in a comparable form.
func origin(u *url.URL) [3]string {
	return [3]string{u.Scheme, strings.ToLower(u.Hostname()), wire.Port(u)}
}

func hasBody(req *http.Request) bool { return req.Body != nil && req.Body != http.NoBody }

// httpCall sends one application request, and resends it if the library asks.
type httpCall struct {
	next     http.RoundTripper
	req      *http.Request
	usedBody bool                          // whether a try has consumed req.Body
	getBody  func() (io.ReadCloser, error) // returns a fresh copy of the body; may be nil

	// The result of the last try.
	resp *http.Response
	err  error
}

// send performs one try, after discarding the previous try's response. If try.Header is nil, the request is not part of
// a run, and is sent unchanged.
func (c *httpCall) send(ctx context.Context, try wire.Try) wire.Reply {
	if c.resp != nil {
		readAndClose(c.resp)
		c.resp = nil
	}

	req := c.req
	if try.Header != nil {
		req = req.WithContext(ctx)
		req.Header = try.Header
		req.Close = req.Close || try.NewConnection
		if req.Body, c.err = c.body(ctx, try.KeepBody); c.err != nil {
			return reply(req, nil, c.err)
		}
	}

	c.resp, c.err = c.next.RoundTrip(req)

	// When the client follows a redirect, RoundTrip walks back to the earlier requests through resp.Request. Set that
	// field here, because the base transport may have left it nil, or rewritten the URL for service discovery.
	if redirects := c.resp != nil && c.resp.StatusCode/100 == 3; redirects && request.InTransaction(ctx) {
		c.resp.Request = req
	}
	return reply(req, c.resp, c.err)
}

// body returns the body for the next try. If keep is set, more tries may follow, so a body that can be read only once
// is first copied into memory.
func (c *httpCall) body(ctx context.Context, keep bool) (io.ReadCloser, error) {
	original := c.req.Body
	first := !c.usedBody
	c.usedBody = true

	switch {
	case !hasBody(c.req):
		return original, nil
	case !first:
		return c.getBody()
	case !keep || c.getBody != nil:
		return original, nil
	}

	stop := context.AfterFunc(ctx, func() { original.Close() }) // unblocks a read from a pipe
	content, err := io.ReadAll(original)
	if stop() {
		original.Close()
	}
	if err != nil {
		return nil, err
	}

	c.getBody = func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(content)), nil }
	return c.getBody()
}

// holdEnder returns a function that sends OPTIONS to the given request's URL. If that request begins a hold, the
// library later uses the function to ask the service to prepare or roll back.
func holdEnder(next http.RoundTripper, first *http.Request) func(context.Context, wire.Try) wire.Reply {
	if first.URL == nil { // the base transport will reject the request
		return nil
	}
	// Copy these, because the application may reuse its request.
	target := *first.URL
	host := first.Host

	return func(ctx context.Context, try wire.Try) wire.Reply {
		req := &http.Request{
			Method: http.MethodOptions, URL: &target, Host: host, Header: try.Header, Close: try.NewConnection,
			Proto: "HTTP/1.1", ProtoMajor: 1, ProtoMinor: 1,
		}
		resp, err := next.RoundTrip(req.WithContext(ctx))
		if err == nil {
			resp.Body = io.NopCloser(bytes.NewReader(readAndClose(resp)))
		}
		return reply(req, resp, err)
	}
}

// reply converts the result of a try to a wire.Reply.
func reply(req *http.Request, resp *http.Response, err error) wire.Reply {
	if err != nil {
		var opErr *net.OpError
		connectFailed := errors.As(err, &opErr) && opErr.Op == "dial"
		return wire.Reply{Target: describeRequest(req), Describe: err.Error, ConnectFailed: connectFailed}
	}
	return wire.Reply{
		Status: effectiveStatus(resp.StatusCode, resp.Header), Receipts: resp.Header[wire.ReceiptsName],
		Target: describeRequest(req), Describe: func() string { return describe(resp) },
	}
}

// readAndClose returns the first 2 KiB of the body. Draining a short body lets the connection be reused.
func readAndClose(resp *http.Response) []byte {
	defer resp.Body.Close()
	start, _ := io.ReadAll(io.LimitReader(resp.Body, 2048))
	return start
}

// describeRequest formats a request for error messages, omitting the user info and query, which may be secret.
func describeRequest(req *http.Request) string {
	public := url.URL{Scheme: req.URL.Scheme, Host: req.URL.Host, Path: req.URL.Path, RawPath: req.URL.RawPath}
	return req.Method + " " + public.String()
}

// describe formats a response for error messages. It may consume the body.
func describe(resp *http.Response) string {
	text := resp.Status
	if resp.StatusCode >= http.StatusBadRequest && resp.Header.Get("Content-Encoding") == "" {
		text += ": " + strings.TrimSpace(string(readAndClose(resp)))
	}
	return text
}
