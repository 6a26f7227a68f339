package cluster

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
)

// Response is an HTTP response or a transport error.
type Response struct {
	Status int
	Header http.Header
	Body   string
	Err    error
}

// httpClient is an operator and does not decompress responses.
var httpClient = sync.OnceValue(func() *http.Client {
	return &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 64, DisableCompression: true, TLSClientConfig: certs.TLSConfig()}}
})

// Request sends an HTTP request. The Content-Type of a POST defaults to JSON.
func Request(ctx context.Context, method, url string, header http.Header, body string) Response {
	return RequestWith(ctx, httpClient(), method, url, header, body)
}

// RequestWith is Request through the given client.
func RequestWith(ctx context.Context, client *http.Client, method, url string, header http.Header, body string) Response {
	ctx, cancel := context.WithTimeout(ctx, Patience)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		return Response{Err: err}
	}
	if method == http.MethodPost {
		req.Header.Set("Content-Type", "application/json")
	}
	for name, values := range header {
		req.Header[name] = values
	}
	resp, err := client.Do(req)
	if err != nil {
		return Response{Err: err}
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	return Response{resp.StatusCode, resp.Header, string(text), err}
}

// Expect checks the status, and that the body contains each part.
func (r Response) Expect(t testing.TB, status int, parts ...string) {
	t.Helper()
	if r.Err != nil || r.Status != status {
		t.Fatalf("got %d, want %d: %s, %v", r.Status, status, r.Body, r.Err)
	}
	for _, part := range parts {
		if !strings.Contains(r.Body, part) {
			t.Errorf("got %s, want it to contain %s", r.Body, part)
		}
	}
}

// Body returns the JSON body of a Submit request.
func Body(id string, branches ...*pb.Branch) string {
	type branch struct {
		Participant string          `json:"participant"`
		Payload     json.RawMessage `json:"payload"`
	}
	var request struct {
		ID       string   `json:"id,omitempty"`
		Branches []branch `json:"branches"`
	}
	request.ID = id
	for _, b := range branches {
		request.Branches = append(request.Branches, branch{b.GetParticipant(), b.GetPayload()})
	}
	text, err := json.Marshal(request)
	if err != nil {
		panic(err) // a payload of the test is not JSON
	}
	return string(text)
}
