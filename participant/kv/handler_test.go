package kv

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"sync"
	"testing"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// seats is a custom Work that assigns the next of twelve seats on the flight named by the payload.
func seats(_ context.Context, tx *Tx, w participant.Work) ([]byte, error) {
	flight := string(w.Payload)
	limit := int64(12)
	seat, err := tx.Add("taken/"+flight, 1, nil, &limit)
	if err != nil {
		return nil, err
	}
	if err := tx.Append("seats/"+flight, seat); err != nil {
		return nil, err
	}
	return fmt.Appendf(nil, "seat %d", seat), nil
}

func TestHandler(t *testing.T) {
	s := newStore(t, Options{Work: seats})
	for i := range 12 {
		v := runTx(t, s, work(fmt.Sprintf("t%d", i), uint64(i+1), "LH1"))
		if want := fmt.Sprintf("seat %d", i+1); string(v.Result) != want {
			t.Errorf("result %q, want %q", v.Result, want)
		}
	}
	v := mustAbort(t, s, work("t12", 13, "LH1"), pb.Reason_CONDITION)
	if !strings.Contains(v.Message, "found 12") {
		t.Errorf("message %q", v.Message)
	}
	if got := value(t, s, "seats/LH1"); got != "[1,2,3,4,5,6,7,8,9,10,11,12]" {
		t.Errorf("seats %s", got)
	}
}

func TestWithoutHandler(t *testing.T) {
	s, err := open(Options{Dir: newPath(t)})
	must(t, err)
	defer s.Close()
	if v := mustAbort(t, s, work("t", 1, ops(add("k", 1))), pb.Reason_UNSUPPORTED); !strings.Contains(v.Message, "Options.Work") {
		t.Errorf("the vote does not name the option: %s", v.Message)
	}
}

// Commands parse the payloads for kind "kv", so a store with a custom Work must report another kind.
func TestStoreWithAHandlerIsOfAnotherKind(t *testing.T) {
	for want, options := range map[string]Options{"kv": {}, "service": {Work: seats}} {
		id, err := newStore(t, options).Identity(t.Context())
		if err != nil || id.Kind != want {
			t.Errorf("of kind %q, %v, want %q", id.Kind, err, want)
		}
	}
}

func TestHandlerErrors(t *testing.T) {
	var kept *Tx
	tests := []struct {
		name      string
		handler   Work
		code      pb.Reason_Code
		transient bool
	}{
		{"condition", func(context.Context, *Tx, participant.Work) ([]byte, error) { return nil, conditionf("no %s", "way") }, pb.Reason_CONDITION, false},
		{"own code", func(context.Context, *Tx, participant.Work) ([]byte, error) {
			return nil, abort.Errorf(pb.Reason_EXHAUSTED, "full")
		}, pb.Reason_EXHAUSTED, false},
		{"plain error", func(context.Context, *Tx, participant.Work) ([]byte, error) { return nil, errors.New("broken") }, pb.Reason_FAILED, false},
		{"transient", func(context.Context, *Tx, participant.Work) ([]byte, error) {
			return nil, participant.Transient(errors.New("busy"))
		}, 0, true},
		{"large result", func(context.Context, *Tx, participant.Work) ([]byte, error) { return make([]byte, 64<<10+1), nil }, pb.Reason_CONDITION, false},
		{"ignored error", func(_ context.Context, tx *Tx, _ participant.Work) ([]byte, error) {
			_ = tx.Put("", 1)
			return nil, nil
		}, pb.Reason_INVALID, false},
		{"bad value", func(_ context.Context, tx *Tx, _ participant.Work) ([]byte, error) {
			return nil, tx.Put("k", []any{[]any{}})
		}, pb.Reason_CONDITION, false},
		{"bad type", func(_ context.Context, tx *Tx, _ participant.Work) ([]byte, error) { return nil, tx.Append("k", 1.5) }, pb.Reason_FAILED, false},
		{"too many keys", func(_ context.Context, tx *Tx, _ participant.Work) ([]byte, error) {
			for i := range maxBranchKeys + 1 {
				if _, err := tx.Get(fmt.Sprint(i)); err != nil {
					return nil, err
				}
			}
			return nil, nil
		}, pb.Reason_INVALID, false},
		{"too many bytes", func(_ context.Context, tx *Tx, _ participant.Work) ([]byte, error) {
			for i := range 17 {
				if err := tx.Put(fmt.Sprint(i), strings.Repeat("v", maxStoredBytes)); err != nil {
					return nil, err
				}
			}
			return nil, nil
		}, pb.Reason_CONDITION, false},
		{"keeps its Tx", func(_ context.Context, tx *Tx, _ participant.Work) ([]byte, error) {
			kept = tx
			return nil, tx.Lock("b", "a")
		}, 0, false},
	}
	for i, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			s := newStore(t, Options{Work: tt.handler})
			v, err := s.Prepare(t.Context(), work("t", uint64(i+1), "x"))
			switch {
			case tt.transient:
				if !participant.IsTransient(err) {
					t.Errorf("got %v %v", v, err)
				}
			case err != nil || v.Code != tt.code:
				t.Errorf("got %v %v, want %v", v, err, tt.code)
			}
			if tt.code != 0 && s.Locks() != 0 {
				t.Errorf("%d locks are left", s.Locks())
			}
		})
	}
	if err := kept.Put("k", 1); !errors.Is(err, errTxEnded) {
		t.Errorf("a Tx after its end: %v", err)
	}
}

// A Work that reads a key before writing it never loses an update.
func TestHandlerUpgradesItsLocks(t *testing.T) {
	s := newStore(t, Options{Work: func(_ context.Context, tx *Tx, _ participant.Work) ([]byte, error) {
		v, err := tx.Get("n")
		if err != nil {
			return nil, err
		}
		n, _ := v.(int64)
		return nil, tx.Put("n", n+1)
	}})
	d := &driver{t: t, stores: []*kvStore{s}}
	var wg sync.WaitGroup
	const workers, rounds = 8, 10
	for range workers {
		wg.Go(func() {
			for range rounds {
				if votes, ok := d.submit([]string{"x"}); !ok {
					t.Errorf("%+v", votes)
				}
			}
		})
	}
	wg.Wait()
	if got := value(t, s, "n"); got != fmt.Sprint(workers*rounds) {
		t.Errorf("n is %s after %d additions", got, workers*rounds)
	}
}

func TestGetReturnsWhatWasPut(t *testing.T) {
	s := newStore(t, Options{Work: func(_ context.Context, tx *Tx, _ participant.Work) ([]byte, error) {
		for _, want := range []any{"", "a", int64(-7), []any{}, []any{"a", int64(1)}} {
			must(t, tx.Put("k", want))
			if got, err := tx.Get("k"); err != nil || !reflect.DeepEqual(got, want) {
				t.Errorf("got %#v, %v, want %#v", got, err, want)
			}
		}
		if got, err := tx.Get("missing"); got != nil || err != nil {
			t.Errorf("a missing key: %#v, %v", got, err)
		}
		return nil, nil
	}})
	if v, err := s.Prepare(t.Context(), work("t", 1, "x")); err != nil || v.Kind != pb.Vote_VOTE_PREPARED {
		t.Errorf("got %v, %v", v, err)
	}
}
