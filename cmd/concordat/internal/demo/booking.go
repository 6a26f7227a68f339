package demo

import "fmt"

const (
	flights   = 50
	customers = 200
	// Only the first flight has few seats and sells out.
	manySeats, fewSeats = 100_000, 10
	money               = 1_000_000 // initial balance of each customer
)

// booking is one seat for one customer: one transaction over all participants.
type booking struct {
	id, customer, flight string
	price                int64
}

func bookingID(n int64) string  { return fmt.Sprintf("booking-%06d", n) }
func flightName(n int) string   { return fmt.Sprintf("LH%03d", n) }
func customerName(n int) string { return fmt.Sprintf("c%03d", n) }

// details returns the value that every participant stores under the booking's id.
func (b booking) details() string { return fmt.Sprintf("%s %s %d", b.customer, b.flight, b.price) }

// change returns the balance that b changes at a participant, and the amount to add to it.
func (b booking) change(participant string) (balance string, amount int64) {
	switch participant {
	case seats:
		return "flight/" + b.flight, -1
	case payments:
		return "account/" + b.customer, -b.price
	default:
		return "trips/" + b.customer, 1
	}
}

// initialBalances returns a participant's balances before the first booking.
func initialBalances(participant string) map[string]int64 {
	balances := map[string]int64{}
	switch participant {
	case seats:
		for n := range flights {
			balances["flight/"+flightName(n+1)] = manySeats
		}
		balances["flight/"+flightName(1)] = fewSeats
	case payments:
		for n := range customers {
			balances["account/"+customerName(n+1)] = money
		}
	case profiles:
		for n := range customers {
			balances["trips/"+customerName(n+1)] = 0
		}
	}
	return balances
}
