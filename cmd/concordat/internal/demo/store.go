package demo

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/internal/kvop"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// contents are a participant's data: balances by name, details of bookings by id.
type contents struct {
	balances map[string]int64
	bookings map[string]string
}

// store accesses the key-value store of one participant.
type store struct {
	participant string
	client      *client.Client
}

// bookingPrefix starts the key of every booking.
const bookingPrefix = "booking/"

// load sets the balances before the first booking.
func (s *store) load(ctx context.Context, balances map[string]int64) error {
	var ops []kvop.Op
	for name, amount := range balances {
		ops = append(ops, kvop.Op{Kind: kvop.Put, Key: name, Value: kvop.Number(amount)})
	}
	resp, err := s.client.Submit(ctx, &pb.SubmitRequest{
		Name: "set balances", Wait: pb.Wait_COMPLETED, Branches: []*pb.Branch{{Participant: s.participant, Payload: kvop.Encode(ops)}},
	})
	if err == nil && resp.GetOutcome() != pb.Outcome_COMMIT {
		err = fmt.Errorf("aborted: %s", resp.GetReason())
	}
	return err
}

// branch returns the payload for the participant's part of a booking.
func (s *store) branch(b booking) []byte {
	name, amount := b.change(s.participant)
	return kvop.Encode([]kvop.Op{
		{Kind: kvop.Add, Key: name, Delta: amount, Min: new(int64)},
		{Kind: kvop.Put, Key: bookingPrefix + b.id, Value: kvop.Text(b.details())},
	})
}

// read returns all balances, and the bookings with the given ids, or all bookings if ids is nil. No transaction may be
// running.
func (s *store) read(ctx context.Context, ids []string) (*contents, error) {
	var items []*pb.KeyValue
	if ids == nil {
		for last, more := "", true; more; {
			page, err := s.client.ScanKV(ctx, s.participant, &pb.ScanRequest{After: last, Limit: 5000})
			if err != nil {
				return nil, err
			}
			for _, item := range page.GetItems() {
				items = append(items, item)
				last = item.GetKey()
			}
			more = page.GetMore()
		}
		return decode(items)
	}
	keys := slices.Collect(maps.Keys(initialBalances(s.participant)))
	for _, id := range ids {
		keys = append(keys, bookingPrefix+id)
	}
	for chunk := range slices.Chunk(keys, 1000) {
		page, err := s.client.ReadKVStale(ctx, s.participant, chunk...)
		if err != nil {
			return nil, err
		}
		items = append(items, page...)
	}
	return decode(slices.DeleteFunc(items, func(item *pb.KeyValue) bool { return !item.GetExists() }))
}

// decode decodes the bookings and balances of the KV store.
func decode(items []*pb.KeyValue) (c *contents, err error) {
	c = &contents{map[string]int64{}, map[string]string{}}
	for _, item := range items {
		if id, ok := strings.CutPrefix(item.GetKey(), bookingPrefix); ok {
			var details string
			err = json.Unmarshal(item.GetValueJson(), &details)
			c.bookings[id] = details
		} else {
			var amount int64
			err = json.Unmarshal(item.GetValueJson(), &amount)
			c.balances[item.GetKey()] = amount
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", item.GetKey(), err)
		}
	}
	return c, nil
}
