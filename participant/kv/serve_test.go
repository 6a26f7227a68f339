package kv

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestReadWaitsForThePreparedWriter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newStore(t, Options{})
		runTx(t, s, work("seed", 1, ops(put("a", `1`), put("b", `"x"`))))
		w := work("writer", 2, ops(add("a", 1), put("b", `["y"]`)))
		mustPrepare(t, s, w)

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		_, err := s.Read(ctx, &pb.ReadRequest{Keys: []string{"free", "b"}})
		if e := rpc.FromError(err); status.Code(err) != codes.Unavailable || e.Reason != rpc.ReasonLocked || e.Txn != "writer" || !strings.Contains(e.Message, `"b"`) {
			t.Errorf("got %v", err)
		}
		cancelled := async(func() error { return errorOf(s.Read(ctx, &pb.ReadRequest{Keys: []string{"b"}})) })
		cancel()
		if err := <-cancelled; rpc.ReasonOf(err) != rpc.ReasonCancelled || s.locks.readsWaiting("b") != 0 {
			t.Errorf("a cancelled read: %v; %d reads are left waiting", err, s.locks.readsWaiting("b"))
		}
		stale, err := s.Read(t.Context(), &pb.ReadRequest{Keys: []string{"b", "nothing", "a"}, Stale: true})
		if err != nil || len(stale.Items) != 3 || string(stale.Items[0].ValueJson) != `"x"` || stale.Items[1].Exists || string(stale.Items[2].ValueJson) != "1" {
			t.Errorf("stale read: %v, %v", stale, err)
		}

		got := async(func() []*pb.KeyValue {
			r, _ := s.Read(t.Context(), &pb.ReadRequest{Keys: []string{"a", "b"}})
			return r.GetItems()
		})
		commit(t, s, w)
		if items := <-got; len(items) != 2 || string(items[0].ValueJson) != "2" || string(items[1].ValueJson) != `["y"]` {
			t.Errorf("after the commit: %v", items)
		}
	})
}

func TestReadRefuses(t *testing.T) {
	s := newStore(t, Options{})
	for name, keys := range map[string][]string{
		"no keys": {}, "too many": make([]string, maxReadKeys+1), "empty key": {"a", ""},
		"long key": {strings.Repeat("k", 1025)}, "bad UTF-8": {"\xff"},
	} {
		if _, err := s.Read(t.Context(), &pb.ReadRequest{Keys: keys}); status.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), "keys") {
			t.Errorf("%s: %v", name, err)
		}
	}
	for name, r := range map[string]*pb.ScanRequest{
		"limit": {Limit: 10001}, "prefix": {Prefix: strings.Repeat("p", 1025)}, "after": {After: strings.Repeat("p", 1025)},
	} {
		if _, err := s.Scan(t.Context(), r); status.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), name) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestScanPages(t *testing.T) {
	s := newStore(t, Options{})
	var list []string
	for i := range 25 {
		list = append(list, put(fmt.Sprintf("p/%02d", i), fmt.Sprint(i)))
	}
	list = append(list, put("a", `0`), put("q", `0`), put("p", `0`))
	runTx(t, s, work("seed", 1, ops(list...)))
	mustPrepare(t, s, work("held", 2, ops(add("p/00", 100), get("a"))))
	var keys []string
	after := ""
	for page := 0; ; page++ {
		r, err := s.Scan(t.Context(), &pb.ScanRequest{Prefix: "p/", After: after, Limit: 10})
		must(t, err)
		if r.Locks != 2 {
			t.Errorf("%d locks", r.Locks)
		}
		for _, i := range r.Items {
			keys = append(keys, i.Key)
			after = i.Key
		}
		if !r.More {
			break
		}
	}
	if len(keys) != 25 || keys[0] != "p/00" || keys[24] != "p/24" {
		t.Errorf("keys %v", keys)
	}
	if all, err := s.Scan(t.Context(), &pb.ScanRequest{}); err != nil || len(all.Items) != 28 || all.More {
		t.Errorf("all: %v, %v", all, err)
	}
}

// A wrong endpoint must not return another participant's data (found by test/sim).
func TestReadForAnotherParticipantIsRefused(t *testing.T) {
	s := newStore(t, Options{Name: "seats"})
	for name, want := range map[string]rpc.ErrorReason{"payments": rpc.ReasonWrongParticipant, "seats": "", "": ""} {
		_, err := s.Read(t.Context(), &pb.ReadRequest{Keys: []string{"a"}, Participant: name})
		_, scanErr := s.Scan(t.Context(), &pb.ScanRequest{Participant: name})
		for call, err := range map[string]error{"read": err, "scan": scanErr} {
			if got := rpc.ReasonOf(err); got != want {
				t.Errorf("%s for %q: %v, want %q", call, name, err, want)
			}
		}
	}
}
