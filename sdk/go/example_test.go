package concordat_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"net/http"
	"time"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

var (
	ctx        context.Context
	client     *concordat.Client
	bank, shop *sql.DB // wrapped pools
)

// A service joins its callers' transactions on the routes that it names.
func Example_service() {
	db, err := sql.Open("pgx", "postgres://localhost/stock")
	if err != nil {
		log.Fatal(err)
	}
	db = concordat.WrapDB(db)

	mux := http.NewServeMux()
	mux.HandleFunc("POST /take/{item}", func(w http.ResponseWriter, r *http.Request) {
		if _, err := db.ExecContext(r.Context(), "UPDATE stock SET n = n - 1 WHERE item = $1", r.PathValue("item")); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
		}
	})

	service, err := concordat.NewService(concordat.ServiceConfig{Routes: map[string]concordat.Route{
		"POST /take/{item}": {Incoming: concordat.Require},
	}})
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(http.ListenAndServe("localhost:8080", service.Middleware(mux)))
}

// A caller moves money between two databases of its own.
func ExampleClient_Transaction() {
	client, err := concordat.NewClient(concordat.Config{}) // reads the CONCORDAT_* variables
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	_, err = client.Transaction(ctx, func(ctx context.Context) error {
		if _, err := bank.ExecContext(ctx, "UPDATE accounts SET balance = balance - 10 WHERE id = 1"); err != nil {
			return err
		}
		if _, err := shop.ExecContext(ctx, "UPDATE accounts SET balance = balance + 10 WHERE id = 1"); err != nil {
			return err
		}
		return concordat.AfterCommit(ctx, func(context.Context) { fmt.Println("send the receipt") })
	})
	if err != nil {
		log.Print(err)
	}
}

// Using a business key as the id makes it safe to repeat the call, as a queue consumer must.
func ExampleWithID() {
	_, err := client.Transaction(ctx, func(ctx context.Context) error {
		_, err := bank.ExecContext(ctx, "UPDATE accounts SET balance = balance - 10 WHERE id = 1")
		return err
	}, concordat.WithID("shop-order-1042"))
	switch {
	case err == nil, errors.Is(err, concordat.ErrAlreadyCommitted):
		fmt.Println("paid")
	case errors.Is(err, concordat.ErrUnknownOutcome):
		fmt.Println("call again with the same id")
	default:
		fmt.Println("not paid:", err)
	}
}

func ExampleClient_Submit() {
	type op map[string]any
	result, err := client.Submit(ctx, []concordat.Branch{
		{Participant: "seats", Payload: op{"ops": []op{{"op": "add", "key": "flight/LH1", "delta": -1, "min": 0}}}},
		{Participant: "payments", Payload: op{"ops": []op{{"op": "add", "key": "acct/bob", "delta": -300, "min": 0}}}},
	})
	var e *concordat.Error
	switch {
	case errors.Is(err, concordat.ErrAborted) && errors.As(err, &e):
		fmt.Println(e.Participant, "refused:", e.Message)
	case err != nil:
		log.Print(err)
	default:
		fmt.Printf("%s\n", result.Results["payments"])
	}
}

// This service joins transactions on two routes only, and lets no caller hold its locks for more than 5 s.
func ExampleNewService() {
	service, err := concordat.NewService(concordat.ServiceConfig{
		Default: concordat.Route{MaxTimeout: 5 * time.Second},
		Routes: map[string]concordat.Route{
			"POST /charges": {Incoming: concordat.Require, Isolation: sql.LevelSerializable},
			"POST /quotes":  {Incoming: concordat.Require},
		},
	})
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(http.ListenAndServe("localhost:8080", service.Middleware(http.DefaultServeMux)))
}

// A forced retry shows which effects a conflict would repeat.
func ExampleNewTestClient() {
	client := concordat.NewTestClient(concordat.TestConfig{ForceRetry: true})

	_, err := client.Transaction(context.Background(), func(ctx context.Context) error {
		fmt.Println("mail from the function")
		return concordat.AfterCommit(ctx, func(context.Context) { fmt.Println("mail from a callback") })
	}, concordat.WithMaxRetries(1))
	if err != nil {
		log.Fatal(err)
	}
	// Output:
	// mail from the function
	// mail from the function
	// mail from a callback
}

// The audit row stays even if the run is rolled back.
func ExampleOutside() {
	if _, err := bank.ExecContext(concordat.Outside(ctx), "INSERT INTO audit (event) VALUES ('attempt')"); err != nil {
		log.Print(err)
	}
}
