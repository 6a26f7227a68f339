package adapter_test

import (
	"context"
	"fmt"
	"log"
	"net/http"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/adapter"
)

// This server adapter is for a framework whose handlers return a status. The request has no transaction, so the route
// that requires one rejects it.
func ExampleJoin() {
	service, err := concordat.NewService(concordat.ServiceConfig{
		SigningKeys: []string{"an-example-key-of-32-or-more-characters"},
		Routes:      map[string]concordat.Route{"POST /orders": {Incoming: concordat.Require}},
	})
	if err != nil {
		log.Fatal(err)
	}
	handler := func(context.Context, http.Header) int { return http.StatusCreated }

	serve := func(ctx context.Context, method, path string, header http.Header) adapter.Answer {
		ctx, incoming, answer := adapter.Join(ctx, service, method, path, header)
		if answer != nil {
			return *answer
		}

		header.Del(concordat.TransactionHeader)
		if incoming == nil {
			return adapter.Answer{Status: handler(ctx, header)}
		}
		defer incoming.Close()
		return incoming.Finish(handler(ctx, header))
	}

	fmt.Println(serve(context.Background(), "POST", "/orders", http.Header{}).Status)
	// Output: 400
}
