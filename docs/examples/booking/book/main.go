// Command book books a flight in one transaction. It exits with 0 if the flight is booked, 1 if it is not, 2 on a usage
// error, and 4 if the outcome is unknown. It is always safe to repeat the command with the same -id.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

var (
	id        = flag.String("id", "", "booking id; an id is booked at most once")
	flight    = flag.String("flight", "", "flight number")
	passenger = flag.String("passenger", "", "passenger to book and charge")
	seats     = flag.String("seats", "http://127.0.0.1:7501", "URL of the service seats")
	payments  = flag.String("payments", "http://127.0.0.1:7502", "URL of the service payments")

	services = &http.Client{Transport: concordat.Transport(nil)}
)

type object = map[string]any

// book is the transaction. It runs again after a lock conflict, so it prints only after the commit.
func book(ctx context.Context) error {
	var seat struct {
		Name  string
		Price int64
	}
	if err := post(ctx, *seats+"/reserve", object{"booking": *id, "flight": *flight, "passenger": *passenger}, &seat); err != nil {
		return err
	}
	var balance int64
	if err := post(ctx, *payments+"/charge", object{"booking": *id, "payer": *passenger, "amount": seat.Price}, &balance); err != nil {
		return err // frees the seat
	}
	// This second call to seats reads what the first has written, so the transaction needs WithHold.
	if err := post(ctx, *seats+"/confirm", object{"booking": *id}, &seat); err != nil {
		return err
	}

	trip := object{"op": "append", "key": *passenger + "/bookings", "value": *id}
	if err := concordat.AddBranch(ctx, concordat.Branch{Participant: "profiles", Payload: object{"ops": []object{trip}}}); err != nil {
		return err
	}
	return concordat.AfterCommit(ctx, func(context.Context) {
		fmt.Printf("booked seat %s for %d; %s has %d left\n", seat.Name, seat.Price, *passenger, balance)
	})
}

// post is an ordinary call with JSON. The context carries the transaction.
func post(ctx context.Context, url string, request, response any) error {
	body, err := json.Marshal(request)
	if err != nil {
		return err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return err
	}
	resp, err := services.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		message, _ := io.ReadAll(resp.Body)
		return fmt.Errorf("%s: %s", resp.Status, bytes.TrimSpace(message))
	}
	return json.NewDecoder(resp.Body).Decode(response)
}

func main() {
	flag.Parse()
	client, err := concordat.NewClient(concordat.Config{}) // reads the variables that 'concordat dev' prints
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
	_, err = client.Transaction(context.Background(), book, concordat.WithID(*id), concordat.WithHold(), concordat.WithMaxRetries(10))
	switch {
	case errors.Is(err, concordat.ErrAlreadyCommitted):
		fmt.Println("booked before")
	case errors.Is(err, concordat.ErrUnknownOutcome):
		fmt.Println("perhaps booked; repeat the command:", err)
		os.Exit(4)
	case err != nil:
		fmt.Println("not booked:", err)
		os.Exit(1)
	}
}
