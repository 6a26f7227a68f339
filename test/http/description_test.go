package http

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/getkin/kin-openapi/openapi3"
	"github.com/getkin/kin-openapi/openapi3filter"
	"github.com/getkin/kin-openapi/routers"

	"github.com/concordat-tx/concordat/test/support/cluster"
)

// description is the OpenAPI document that a node serves.
type description struct {
	*openapi3.T
	paths map[string]*regexp.Regexp
}

var pathParameter = regexp.MustCompile(`\{([a-z_]+)\}`)

// loaded caches the result of loadDescription. All clusters run the same program.
var loaded atomic.Pointer[description]

// loadDescription loads a cluster's OpenAPI document. It makes the schemas strict, so that undocumented response
// fields fail the test.
func loadDescription(t *testing.T, c *cluster.Cluster) *description {
	t.Helper()
	if d := loaded.Load(); d != nil {
		return d
	}
	r := cluster.Request(context.Background(), http.MethodGet, "https://"+c.Nodes[0].HTTP+"/openapi.json", nil, "")
	doc, err := openapi3.NewLoader().LoadFromData([]byte(r.Body))
	if err == nil {
		err = doc.Validate(context.Background())
	}
	if err != nil {
		t.Fatalf("/openapi.json: %v", err)
	}
	for _, s := range doc.Components.Schemas {
		if s.Value.Type.Is("object") && s.Value.AdditionalProperties.Has == nil && s.Value.AdditionalProperties.Schema == nil {
			s.Value.AdditionalProperties.Has = new(bool)
		}
	}
	d := &description{doc, map[string]*regexp.Regexp{}}
	for path := range doc.Paths.Map() {
		d.paths[path] = regexp.MustCompile("^" + pathParameter.ReplaceAllString(path, "(?P<$1>[^/:]+)") + "$")
	}
	loaded.Store(d)
	return d
}

// input pairs a request with its OpenAPI operation.
func (d *description) input(req *http.Request, body string) (*openapi3filter.RequestValidationInput, error) {
	for path, pattern := range d.paths {
		m := pattern.FindStringSubmatch(req.URL.Path)
		item := d.Paths.Value(path)
		if m == nil || item.GetOperation(req.Method) == nil {
			continue
		}
		values := map[string]string{}
		for i, name := range pattern.SubexpNames()[1:] {
			values[name] = m[i+1]
		}
		req = req.Clone(context.Background())
		req.Body = io.NopCloser(strings.NewReader(body))
		if body == "" { // The gateway takes that for an omitted body, but the validator only without a content type.
			req.Header.Del("Content-Type")
		}
		options := &openapi3filter.Options{AuthenticationFunc: openapi3filter.NoopAuthenticationFunc} // see test/security
		return &openapi3filter.RequestValidationInput{Request: req, Options: options, PathParams: values, Route: &routers.Route{
			Spec: d.T, Path: path, PathItem: item, Method: req.Method, Operation: item.GetOperation(req.Method),
		}}, nil
	}
	return nil, fmt.Errorf("%s %s was answered and is not described", req.Method, req.URL.Path)
}

// check compares an exchange with the document.
func (d *description) check(req *http.Request, body string, r cluster.Response) error {
	if r.Status != http.StatusOK {
		return d.checkError(r)
	}
	in, err := d.input(req, body)
	if err != nil {
		return err
	}
	if err := openapi3filter.ValidateRequest(context.Background(), in); err != nil {
		return fmt.Errorf("accepted a request that violates openapi.json: %w", err)
	}
	return checkResponse(in, r)
}

func checkResponse(in *openapi3filter.RequestValidationInput, r cluster.Response) error {
	out := &openapi3filter.ResponseValidationInput{RequestValidationInput: in, Status: r.Status, Header: r.Header}
	out.SetBodyBytes([]byte(r.Body))
	if err := openapi3filter.ValidateResponse(context.Background(), out); err != nil {
		return fmt.Errorf("response violates openapi.json: %w", err)
	}
	return nil
}

// statuses are the HTTP statuses that a code may come with.
var statuses = map[string][]int{
	"INVALID_ARGUMENT": {400, 413, 415, 421}, "NOT_FOUND": {404}, "ALREADY_EXISTS": {409}, "FAILED_PRECONDITION": {409},
	"RESOURCE_EXHAUSTED": {429}, "CANCELLED": {499}, "DEADLINE_EXCEEDED": {504}, "UNAVAILABLE": {503}, "UNKNOWN": {409},
	"UNIMPLEMENTED": {405}, "UNAUTHENTICATED": {401}, "PERMISSION_DENIED": {403},
}

// apiError is an error as a client reads it.
type apiError struct {
	Code, Message string
	Details       map[string]string
}

// checkError checks an error response against the schema, and checks the rules that the schema cannot express.
func (d *description) checkError(r cluster.Response) error {
	var value any
	var e apiError
	if kind := r.Header.Get("Content-Type"); kind != "application/json" {
		return fmt.Errorf("%d has content type %q: %.200q", r.Status, kind, r.Body)
	}
	if err := json.Unmarshal([]byte(r.Body), &value); err != nil {
		return fmt.Errorf("%d is not JSON: %.200q: %w", r.Status, r.Body, err)
	}
	if err := d.Components.Schemas["Error"].Value.VisitJSON(value); err != nil {
		return fmt.Errorf("error violates openapi.json: %.300q: %w", r.Body, err)
	}
	if err := json.Unmarshal([]byte(r.Body), &e); err != nil {
		return err
	}
	switch {
	case !slices.Contains(statuses[e.Code], r.Status):
		return fmt.Errorf("code %s with status %d: %.300q", e.Code, r.Status, r.Body)
	case e.Code == "INVALID_ARGUMENT" && (e.Details["field"] == "" || e.Details["limit"] == ""):
		return fmt.Errorf("no field or no limit: %.300q", r.Body)
	case e.Message == "":
		return fmt.Errorf("no message: %.300q", r.Body)
	case (r.Status == 503 || r.Status == 429) && r.Header.Get("Retry-After") == "":
		return fmt.Errorf("%d without Retry-After: %.300q", r.Status, r.Body)
	}
	return nil
}

func parseError(t testing.TB, r cluster.Response) (e apiError) {
	t.Helper()
	if err := json.Unmarshal([]byte(r.Body), &e); err != nil || r.Err != nil {
		t.Fatalf("status %d, no error: %q: %v, %v", r.Status, r.Body, err, r.Err)
	}
	return e
}

// expectRejected checks an error's status and the field that it names.
func expectRejected(t testing.TB, r cluster.Response, status int, field string) {
	t.Helper()
	if e := parseError(t, r); r.Status != status || e.Details["field"] != field {
		t.Errorf("got %d, want %d that names the field %q: %s", r.Status, status, field, r.Body)
	}
}
