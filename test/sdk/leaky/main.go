// Leaky is an application with a bug of your choice, for the tests of 'concordat dev' in test/e2e.
//
//	leaky DRIVER DSN PATH STATEMENT
//
// It runs one transaction, which inserts a row into the table orders and then sends STATEMENT by one of the paths in main.
// If the variable LISTEN has an address, it does that for each POST request instead.
// Otherwise its error handler executes the statement in the variable UNDO, and SIGUSR1 cancels the transaction.
// The variable ID chooses an idempotency key.
package main

import (
	"context"
	"database/sql"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"
	"time"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	_ "github.com/go-sql-driver/mysql" // the driver "mysql"
	_ "github.com/jackc/pgx/v5/stdlib" // the driver "pgx"
)

func main() {
	log.SetFlags(0)
	driver, dsn, path, statement := os.Args[1], os.Args[2], os.Args[3], os.Args[4]

	unwrapped, err := sql.Open(driver, dsn)
	check(err)
	db := concordat.WrapDB(unwrapped, concordat.Lenient()) // as the pools of the other libraries are by default
	service := startService(db)
	client, err := concordat.NewClient(concordat.Config{})
	check(err)

	options := optionsFor(path)
	conflicts := 1
	placeOrder := func(ctx context.Context) error {
		log.Print("the function runs")
		if path == "crash" { // leaves the service's branch prepared
			check(call(ctx, &http.Client{Transport: concordat.Transport(nil)}, service, statement))
			os.Exit(7)
		}
		check(execute(ctx, db, "INSERT INTO orders VALUES (1)"))

		switch path {
		case "unwrapped-pool":
			return execute(ctx, unwrapped, statement)
		case "unwrapped-client":
			return call(ctx, http.DefaultClient, service, statement)
		case "other-thread":
			result := make(chan error)
			go func() { result <- execute(context.Background(), db, statement) }()
			return <-result
		case "second-transaction":
			var thread sync.WaitGroup
			thread.Go(func() {
				_, err := client.Transaction(context.Background(), func(ctx context.Context) error { return execute(ctx, db, statement) }, options...)
				log.Print(err)
			})
			thread.Wait()
			return nil
		case "first-run": // the statement should cause a conflict
			if conflicts--; conflicts < 0 {
				return nil
			}
			return execute(ctx, db, statement)
		case "locking-session": // keeps its locks until the process ends
			session, err := unwrapped.Conn(ctx)
			check(err)
			_, err = session.ExecContext(ctx, statement)
			return err
		default:
			return execute(ctx, db, statement)
		}
	}

	if address := os.Getenv("LISTEN"); address != "" {
		serve(address, client, placeOrder, options)
	}

	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGUSR1)
	defer stop()
	_, err = client.Transaction(ctx, placeOrder, options...)
	if undo := os.Getenv("UNDO"); err != nil && undo != "" {
		check(execute(context.Background(), unwrapped, undo))
	}
	client.Close()
	check(err)
}

// serve runs a transaction for each POST request, and does not return.
func serve(address string, client *concordat.Client, placeOrder func(context.Context) error, options []concordat.Option) {
	http.HandleFunc("GET /health", func(http.ResponseWriter, *http.Request) {})
	http.HandleFunc("POST /", func(w http.ResponseWriter, r *http.Request) {
		if _, err := client.Transaction(r.Context(), placeOrder, options...); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
		}
	})
	log.Fatal(http.ListenAndServe(address, nil))
}

func optionsFor(path string) []concordat.Option {
	options := []concordat.Option{concordat.WithName("place an order"), concordat.WithTimeout(30 * time.Second), concordat.WithMaxRetries(100)}
	if path == "one-phase" {
		options = append(options, concordat.WithOnePhaseCommit())
	}
	if id := os.Getenv("ID"); id != "" {
		options = append(options, concordat.WithID(id))
	}
	return options
}

// startService returns the URL of a service that executes the body of each request.
func startService(db *sql.DB) string {
	service, err := concordat.NewService(concordat.ServiceConfig{Name: "leaky", Default: concordat.Route{Incoming: concordat.Accept}})
	check(err)

	return httptest.NewServer(service.Middleware(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		statement, err := io.ReadAll(r.Body)
		check(err)
		check(execute(r.Context(), db, string(statement)))
	}))).URL
}

func call(ctx context.Context, client *http.Client, url, statement string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader(statement))
	if err != nil {
		return err
	}
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	return resp.Body.Close()
}

func execute(ctx context.Context, db *sql.DB, statement string) error {
	_, err := db.ExecContext(ctx, statement)
	return err
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
