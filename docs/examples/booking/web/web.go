// Package web is the example's JSON over HTTP. Three lines concern Concordat: Transport, Middleware and Require.
package web

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"log"
	"net"
	"net/http"
	"time"

	"github.com/concordat-tx/concordat/rpc/interactive"
)

var client = &http.Client{Transport: interactive.Transport{}}

// Post sends request to the service at address and decodes its response.
func Post(ctx context.Context, address string, request map[string]any, response any) error {
	body, err := json.Marshal(request)
	if err != nil {
		return err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+address, bytes.NewReader(body))
	if err != nil {
		return err
	}
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if body, err = io.ReadAll(resp.Body); err != nil {
		return err
	}
	if resp.StatusCode != http.StatusOK {
		return errors.New(string(bytes.TrimSpace(body)))
	}
	return json.Unmarshal(body, response)
}

// Serve passes requests to handle, in the background. It exits the process if it cannot listen.
func Serve[Response any](address string, handle func(ctx context.Context, request []byte) (Response, error)) {
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := interactive.Require(r.Context()); err != nil { // otherwise Do would commit one step of a booking alone
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		request, err := io.ReadAll(http.MaxBytesReader(w, r.Body, 1<<16))
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		response, err := handle(r.Context(), request)
		if err != nil {
			http.Error(w, err.Error(), http.StatusConflict)
			return
		}
		_ = json.NewEncoder(w).Encode(response) // fails only if the caller has gone
	})
	listener, err := net.Listen("tcp", address)
	if err != nil {
		log.Fatal(err)
	}
	server := &http.Server{Handler: interactive.Middleware(handler), ReadHeaderTimeout: 5 * time.Second}
	go func() { log.Fatal(server.Serve(listener)) }()
}
