package cluster

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A try is a single HTTP request to one node. This file sends it and classifies its failure: whether the request may
// have taken effect, and whether it is worth resending. The loop that resends it is in repeat.go.

const maxResponse = 32 << 20 // bytes

// TryError describes the failure of one try. Its exported fields are decoded from the node's error response. The Action
// field tells the client to send the same request again (RESEND), start a new run (RETRY) or give up (FAIL).
type TryError struct {
	Message string `json:"message"`
	Details struct {
		Reason      string `json:"reason"`
		Action      string `json:"action"`   // RESEND, RETRY or FAIL; empty if the network or a proxy has failed
		Rejected    string `json:"rejected"` // "true" if the node guarantees that the try had no effect
		Participant string `json:"participant"`
	} `json:"details"`

	status int   // the HTTP status, or 0 if there was no response
	cause  error // why there was no response
}

func (e *TryError) reason() string {
	if e == nil {
		return ""
	}
	return e.Details.Reason
}

// sent reports whether the request may have reached a node. Only a failure to connect rules that out.
func (e *TryError) sent() bool { return !errors.As(e.cause, &dialError{}) }

// rejected reports whether a node guarantees that the try had no effect. The HTTP status is no proof of that, because a
// proxy may have generated it.
func (e *TryError) rejected() bool { return e.Details.Rejected == "true" }

// resend reports whether the same request should be sent again.
func (e *TryError) resend() bool {
	if e.Details.Action != "" {
		return e.Details.Action == "RESEND"
	}
	return slices.Contains([]int{0, 429, 502, 503, 504}, e.status)
}

// permanent reports whether a request for a node's Status failed because of the configuration, so that waiting will not
// help. This applies when:
//
//   - The response has a 4xx status (with a few exceptions).
//   - We reject the server's certificate.
//   - The server sends a TLS alert during the handshake (a "remote error").
func (e *TryError) permanent() bool {
	var verification *tls.CertificateVerificationError
	var alert *net.OpError
	clientError := 400 <= e.status && e.status < 499
	return clientError && !e.resend() || errors.Is(e.cause, errNotNode) || errors.As(e.cause, &verification) ||
		errors.As(e.cause, &alert) && alert.Op == "remote error"
}

// AsError returns the error for the application. kind may be nil.
func (e *TryError) AsError(id string, kind error) *wire.Error {
	err := &wire.Error{ID: id, Reason: e.reason(), Participant: e.Details.Participant, Message: e.Message, Kind: kind}
	switch noNodeAnswered := e.Details.Action == "" && e.resend(); {
	case kind == wire.ErrUnknownOutcome:
		err.Name = "unknown-outcome"
	case kind == wire.ErrNotFound:
		err.Name = "not-found"
	case e.status == 0 && e.permanent():
		err.Name = "credentials"
	case noNodeAnswered, e.reason() == "NO_LEADER", e.reason() == "NOT_READY":
		err.Name = "no-leader"
	default:
		err.Name = "cluster-error"
		if strings.Contains(e.Message, "got an unknown field") {
			err.Message += ". This library is newer than the nodes: run the new 'concordat database setup', and upgrade the nodes first"
		}
	}
	return err.Because(e.cause)
}

// try sends one request, and decodes the response into out. The request is a GET if body is nil, and a POST otherwise.
//
// If cluster is not empty, it has the form CLUSTER_ID/TIMELINE, and a node of any other cluster rejects the request.
func (c *Client) try(ctx context.Context, timeout time.Duration, url, cluster string, body []byte, out any) *TryError {
	if ctx.Err() != nil {
		return &TryError{cause: dialError{ctx.Err()}}
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	method := http.MethodGet
	content := io.Reader(nil)
	if body != nil {
		method = http.MethodPost
		content = bytes.NewReader(body)
	}
	req, err := http.NewRequestWithContext(ctx, method, url, content)
	if err != nil {
		return &TryError{cause: dialError{err}}
	}

	// Give the node 90% of our time limit, so that its answer can still arrive before we give up.
	deadline, _ := ctx.Deadline()
	req.Header["Request-Timeout"] = []string{strconv.FormatInt(max(time.Until(deadline).Milliseconds()*9/10, 1), 10) + "ms"}
	if body != nil {
		req.Header["Content-Type"] = []string{"application/json"}
	}
	if cluster != "" {
		req.Header["Concordat-Cluster"] = []string{cluster}
	}
	if token := c.token(); token != "" {
		req.Header["Authorization"] = []string{"Bearer " + token}
	}
	c.tracer.Inject(ctx, req.Header)

	resp, err := c.transport.RoundTrip(req)
	if err != nil {
		return &TryError{Message: url, cause: err}
	}
	defer resp.Body.Close()

	var text bytes.Buffer
	text.Grow(int(min(max(resp.ContentLength, 0), maxResponse)) + bytes.MinRead)
	if _, err = text.ReadFrom(io.LimitReader(resp.Body, maxResponse)); err == nil && resp.StatusCode == http.StatusOK {
		err = json.Unmarshal(text.Bytes(), out)
	}
	if err != nil {
		return &TryError{Message: url, cause: err}
	}
	if resp.StatusCode == http.StatusOK {
		return nil
	}

	e := &TryError{status: resp.StatusCode}
	if json.Unmarshal(text.Bytes(), e) != nil || e.Message == "" {
		e.Message = fmt.Sprintf("%s: %s: %.200s", url, resp.Status, bytes.TrimSpace(text.Bytes()))
	}
	return e
}
