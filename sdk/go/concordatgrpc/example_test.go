package concordatgrpc_test

import (
	"log"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/concordatgrpc"
)

// This service joins the transactions of its callers, and passes them on to the service that it calls.
func Example() {
	service, err := concordat.NewService(concordat.ServiceConfig{Routes: map[string]concordat.Route{
		"/shop.Orders/Create": {Incoming: concordat.Require},
	}})
	if err != nil {
		log.Fatal(err)
	}
	server := grpc.NewServer(concordatgrpc.ServerOptions(service)...)
	defer server.Stop()
	tls := grpc.WithTransportCredentials(credentials.NewTLS(nil))
	payments, err := grpc.NewClient("payments.example:443", append(concordatgrpc.DialOptions(), tls)...)
	if err != nil {
		log.Fatal(err)
	}
	defer payments.Close()
}
