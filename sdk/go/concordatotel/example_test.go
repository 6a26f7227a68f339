package concordatotel_test

import (
	"log"

	"go.opentelemetry.io/otel"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/concordatotel"
)

func Example() {
	client, err := concordat.NewClient(concordat.Config{Tracer: concordatotel.Tracer(otel.GetTracerProvider())})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
}
