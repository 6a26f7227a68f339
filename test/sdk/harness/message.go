package harness

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"strings"
	"time"
)

const (
	TransactionHeader = "Concordat-Transaction"
	ReceiptsHeader    = "Concordat-Receipts"
	RunHeader         = "Concordat-Run"
)

// Message is a whole HTTP request or response, which a proxy can change, drop or repeat.
type Message struct {
	Method, Path string // of a request
	Status       int    // of a response
	Header       http.Header
	Body         []byte
	BreaksOff    bool // a Handler closes the connection in the middle of this response's body

	toSign []string // receipts that a Handler signs for the request that this message answers
}

// Receipts returns the value of a response's header, without its parameters.
func (m *Message) Receipts() string {
	value, _, _ := strings.Cut(m.Header.Get(ReceiptsHeader), ";")
	return value
}

// Parameter returns the value of a parameter in a request's or a response's header, or "".
func (m *Message) Parameter(name string) string {
	value, _ := m.lookUp(name)
	return value
}

// HasParameter is for a parameter that may have no value.
func (m *Message) HasParameter(name string) bool {
	_, found := m.lookUp(name)
	return found
}

func (m *Message) lookUp(parameter string) (value string, found bool) {
	header := TransactionHeader
	if m.Method == "" {
		header = ReceiptsHeader
	}

	for _, text := range strings.Split(m.Header.Get(header), ";")[1:] {
		if name, value, _ := strings.Cut(text, "="); name == parameter {
			return value, true
		}
	}
	return "", false
}

func (m *Message) String() string {
	body := bytes.TrimSpace(m.Body)
	return fmt.Sprintf("status %d, receipts %q: %s", m.Status, m.Header.Values(ReceiptsHeader), body[:min(len(body), 2000)])
}

// Field returns a field of the JSON body as text, or "" if it is missing.
func (m *Message) Field(name string) string {
	var fields map[string]any
	if _ = json.Unmarshal(m.Body, &fields); fields[name] == nil {
		return ""
	}
	return fmt.Sprint(fields[name])
}

// With returns a copy of m with a field of the JSON body changed.
func (m Message) With(name string, value any) *Message {
	fields := map[string]any{}
	_ = json.Unmarshal(m.Body, &fields)
	fields[name] = value
	m.Body = JSON(fields)
	return &m
}

// PlainClient closes idle connections before the usual servers do, which would fail a POST that is just being sent.
var PlainClient = &http.Client{
	Transport:     &http.Transport{MaxIdleConnsPerHost: 128, IdleConnTimeout: time.Second},
	CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
}

// Send sends a request to the server at base, and reads the response.
func Send(ctx context.Context, client *http.Client, base string, m *Message) (*Message, error) {
	request, err := http.NewRequestWithContext(ctx, m.Method, base+m.Path, bytes.NewReader(m.Body))
	if err != nil {
		return nil, err
	}
	maps.Copy(request.Header, m.Header)
	for _, hop := range []string{"Accept-Encoding", "Connection", "Upgrade", "Http2-Settings"} {
		request.Header.Del(hop)
	}
	if len(m.Body) > 0 {
		request.Header.Set("Content-Type", "application/json")
	}
	response, err := client.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	return &Message{Status: response.StatusCode, Header: response.Header, Body: body}, err
}

// Handler answers a request. If it returns nil, the connection is closed without a response.
type Handler func(request *Message) *Message

func (h Handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	var response *Message
	if err == nil {
		response = h(&Message{Method: r.Method, Path: r.URL.RequestURI(), Header: r.Header, Body: body})
	}
	if response == nil {
		panic(http.ErrAbortHandler)
	}
	w.Header().Set("Content-Type", "application/json")
	maps.Copy(w.Header(), response.Header)
	for _, receipts := range response.toSign {
		w.Header().Add(ReceiptsHeader, FirstKey.SignResponse(r.Header, receipts))
	}
	w.Header().Del("Content-Length")
	w.WriteHeader(response.Status)

	if response.BreaksOff {
		_, _ = w.Write(response.Body[:len(response.Body)/2])
		_ = http.NewResponseController(w).Flush()
		panic(http.ErrAbortHandler)
	}
	_, _ = w.Write(response.Body)
}
