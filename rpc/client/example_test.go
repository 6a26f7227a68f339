package client_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/interactive"
)

var services = &http.Client{Transport: interactive.Transport{}}

// post calls a service that uses interactive.Middleware.
func post(ctx context.Context, url string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, nil)
	if err != nil {
		return err
	}
	resp, err := services.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return errors.New(resp.Status)
	}
	return nil
}

func ExampleClient_Transaction() {
	c, err := client.New([]string{"127.0.0.1:7001"})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	err = c.Transaction(context.Background(), func(ctx context.Context) error {
		if err := post(ctx, "http://seats/reserve?flight=LH1"); err != nil {
			return err
		}
		return post(ctx, "http://payments/charge?amount=120") // an error frees the seat
	})
	if unknown, ok := errors.AsType[*rpc.UnknownOutcome](err); ok {
		err = c.ForceOutcome(context.Background(), unknown)
	}
	if err != nil {
		log.Print(err)
	}
}

func ExampleClient_Begin() {
	ctx := context.Background()
	c, err := client.New([]string{"127.0.0.1:7001"})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	tx, err := c.Begin(ctx)
	if err != nil {
		log.Fatal(err)
	}
	defer tx.Rollback(ctx) // does nothing after Commit
	if err = post(tx.Context(ctx), "http://seats/reserve?flight=LH1"); err == nil {
		err = tx.Commit(ctx)
	}
	if err != nil {
		log.Print(err)
	}
}

func ExampleClient_Submit() {
	c, err := client.New([]string{"127.0.0.1:7001"})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	resp, err := c.Submit(context.Background(), client.Request{ID: "booking-42", Branches: []client.Branch{
		{Participant: "seats", Payload: []byte(`{"flight": "LH1"}`)},
		{Participant: "payments", Payload: []byte(`{"amount": 120}`)},
	}})
	switch abort, aborted := errors.AsType[*client.AbortError](err); {
	case aborted && abort.Reason == client.ReasonApplication:
		fmt.Println(abort.Participant, "refused:", abort.Message)
	case err != nil:
		log.Print(err)
	default:
		fmt.Printf("booked %s\n", resp.Results["seats"])
	}
}
