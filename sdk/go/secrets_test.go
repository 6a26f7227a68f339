package concordat

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// printed returns what fmt and slog show of a value.
func printed(value any) string {
	var out strings.Builder
	for _, verb := range []string{"%v", "%+v", "%#v", "%s", "%q", "%d"} {
		fmt.Fprintf(&out, verb, value)
	}
	slog.New(slog.NewJSONHandler(&out, nil)).Info("", "value", value)
	slog.New(slog.NewTextHandler(&out, nil)).Info("", "value", value)
	return out.String()
}

// dump writes the strings and byte slices that v refers to, as a dumper does. It stays within the types of this module
// and the contexts that carry them, because other goroutines may be changing the rest.
func dump(out *strings.Builder, v reflect.Value, seen map[uintptr]bool) {
	switch v.Kind() {
	case reflect.String:
		out.WriteString(v.String())
	case reflect.Interface:
		dump(out, v.Elem(), seen)
	case reflect.Pointer:
		if !seen[v.Pointer()] {
			seen[v.Pointer()] = true
			dump(out, v.Elem(), seen)
		}
	case reflect.Slice:
		if v.Type().Elem().Kind() == reflect.Uint8 {
			out.Write(v.Bytes())
			return
		}
		for i := range v.Len() {
			dump(out, v.Index(i), seen)
		}
	case reflect.Struct:
		if path := v.Type().PkgPath(); strings.Contains(path, "concordat") || path == "context" {
			for i := range v.NumField() {
				dump(out, v.Field(i), seen)
			}
		}
	}
}

func TestNoSecretIsPrinted(t *testing.T) {
	const token = "the-token"
	w := newWorld(t)
	certificate, key := w.ca.issue(t, "client/app", "127.0.0.1")
	secrets := []string{keys[0](), token, strings.Split(string(key), "\n")[1]}
	find := func(value any, text string) {
		t.Helper()
		for _, secret := range secrets {
			if strings.Contains(text, secret) {
				t.Errorf("%T shows the secret %q", value, secret)
			}
		}
	}
	check := func(values ...any) {
		t.Helper()
		for _, value := range values {
			var dumped strings.Builder
			dump(&dumped, reflect.ValueOf(value), map[uintptr]bool{})
			find(value, printed(value)+dumped.String())
		}
	}

	file := writeFile(t, t.TempDir(), "client.pem", slices.Concat(certificate, w.ca.pem(), key))
	config := Config{Nodes: []string{w.servers[0].URL}, Credentials: file, Token: token, SigningKeys: secrets[:1]}
	serviceConfig := ServiceConfig{SigningKeys: secrets[:1], Default: Route{Incoming: Accept}}
	for _, value := range []any{config, &config, serviceConfig, &serviceConfig} {
		find(value, printed(value))
		find(value, printed(struct{ Nested any }{value})) // a logger encodes this with encoding/json
	}
	for _, value := range []any{struct{ Config }{config}, struct{ *ServiceConfig }{&serviceConfig}} {
		find(value, printed(value))
	}

	client, err := NewClient(config)
	must(t, err)
	defer client.Close()
	service, err := NewService(serviceConfig)
	must(t, err)
	check(client, service)

	request := httptest.NewRequest(http.MethodGet, "/", nil)
	request.Header.Set("Concordat-Transaction", newHeader())
	response := httptest.NewRecorder()
	service.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		check(w, r, r.Context())
	})).ServeHTTP(response, request)
	equal(t, "status", response.Code, http.StatusOK)

	result, err := client.Transaction(background, func(ctx context.Context) error {
		check(ctx)
		return errors.New("failed")
	})
	check(result, err)

	for _, broken := range []Config{
		{Nodes: []string{"http://127.0.0.1:1"}, Token: token},
		{Nodes: config.Nodes, SigningKeys: []string{secrets[0] + "\x00"}},
		{Nodes: config.Nodes, Credentials: string(key)},
		{Nodes: config.Nodes, Credentials: writeFile(t, t.TempDir(), "key.pem", key)},
	} {
		_, err := NewClient(broken)
		equal(t, "the configuration is accepted", err == nil, false)
		check(err)
	}
}

func TestAStructThatEmbedsAConfigurationKeepsItsJSONFields(t *testing.T) {
	type caller struct {
		Config
		Port int
	}
	type service struct {
		ServiceConfig
		Port int
	}
	for _, settings := range []any{&caller{Config{CA: "ca.pem"}, 8080}, &service{ServiceConfig{Name: "shop"}, 8080}} {
		text, err := json.Marshal(settings)
		must(t, err)
		restored := reflect.New(reflect.TypeOf(settings).Elem()).Interface()
		must(t, json.Unmarshal(text, restored))
		if !reflect.DeepEqual(restored, settings) {
			t.Errorf("%s lacks a field of %T", text, settings)
		}
	}
}
