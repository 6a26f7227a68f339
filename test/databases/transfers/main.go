// Transfers is the application of test/upgrade. That test also builds it in this module of earlier releases, so it may
// use only what their libraries have.
//
//	transfers [-once] KIND PREFIX STORE PARTICIPANT=DRIVER=DSN...
//
// Each transfer adds its id to the table ledger of every database, and to the key-value store. KIND is interactive,
// submitted or abandoned. The program prints the id of each commit until SIGTERM, and exits with status 1 at the first failure.
package main

import (
	"context"
	"database/sql"
	"flag"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	_ "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

type database struct {
	participant string
	pool        *sql.DB
}

type application struct {
	client    *concordat.Client
	store     string
	databases []database
}

func main() {
	once := flag.Bool("once", false, "make only one transfer")
	flag.Parse()
	stopping, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()

	client, err := concordat.NewClient(concordat.Config{})
	check(err)
	defer client.Close()

	a := application{client: client, store: flag.Arg(2)}
	for _, arg := range flag.Args()[3:] {
		parts := strings.SplitN(arg, "=", 3)
		db, err := sql.Open(parts[1], parts[2])
		check(err)
		a.databases = append(a.databases, database{parts[0], concordat.WrapDB(db)})
	}

	transfer := map[string]func(string, ...concordat.Option) error{
		"interactive": a.interactive, "submitted": a.submitted, "abandoned": a.abandoned,
	}[flag.Arg(0)]
	for number := 1; stopping.Err() == nil; number++ {
		id := fmt.Sprint(flag.Arg(1), "-", number)
		check(transfer(id, concordat.WithID(id), concordat.WithTimeout(30*time.Second)))
		fmt.Println("committed", id)
		if *once {
			return
		}
	}
}

func (a application) interactive(id string, options ...concordat.Option) error {
	_, err := a.client.Transaction(context.Background(), func(ctx context.Context) error {
		if err := a.write(ctx, id); err != nil {
			return err
		}
		return concordat.AddBranch(ctx, a.put(id))
	}, append(options, concordat.WithMaxRetries(0))...) // an upgrade must not need a retry
	return err
}

// abandoned exits with status 0 when a service has prepared the branches. The cluster never learns of the transaction.
func (a application) abandoned(id string, options ...concordat.Option) error {
	service, err := concordat.NewService(concordat.ServiceConfig{Name: "ledger", Routes: map[string]concordat.Route{"POST /ledger": {Incoming: concordat.Require}}})
	check(err)
	server := httptest.NewServer(service.Middleware(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { check(a.write(r.Context(), id)) })))

	_, err = a.client.Transaction(context.Background(), func(ctx context.Context) error {
		request, err := http.NewRequestWithContext(ctx, "POST", server.URL+"/ledger", nil)
		check(err)
		_, err = (&http.Client{Transport: concordat.Transport(nil)}).Do(request)
		check(err)
		os.Exit(0)
		return nil
	}, options...)
	return err
}

func (a application) write(ctx context.Context, id string) error {
	for _, db := range a.databases {
		if _, err := db.pool.ExecContext(ctx, insert(id)); err != nil {
			return err
		}
	}
	return nil
}

func (a application) submitted(id string, options ...concordat.Option) error {
	var branches []concordat.Branch
	for _, db := range a.databases {
		branches = append(branches, concordat.Branch{Participant: db.participant, Payload: map[string]any{"statements": []map[string]any{{"sql": insert(id)}}}})
	}
	_, err := a.client.Submit(context.Background(), append(branches, a.put(id)), options...)
	return err
}

func insert(id string) string { return "INSERT INTO ledger (id) VALUES ('" + id + "')" }

func (a application) put(id string) concordat.Branch {
	return concordat.Branch{Participant: a.store, Payload: map[string]any{"ops": []map[string]any{{"op": "put", "key": id, "value": 1}}}}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
