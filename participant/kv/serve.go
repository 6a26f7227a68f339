package kv

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/internal/kvop"
	"github.com/concordat-tx/concordat/participant/internal/store"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Limits of reads.
const (
	maxReadKeys  = 1000
	maxScanLimit = 10000
	defaultScan  = 1000
	// maxResponseBytes keeps a response below gRPC's default limit of 4 MiB.
	maxResponseBytes = 3 << 20
)

// Read reads keys at one point in time. Unless Stale is set, it sees every acknowledged commit and no value
// that can still be rolled back. For that it waits for the keys' writers until shortly before the deadline of
// ctx, and then fails with UNAVAILABLE (LOCKED), naming the blocking transaction.
func (s *kvStore) Read(ctx context.Context, request *pb.ReadRequest) (*pb.ReadResponse, error) {
	if err := s.checkName(request.GetParticipant()); err != nil {
		return nil, err
	}
	keys := request.GetKeys()
	if len(keys) == 0 || len(keys) > maxReadKeys {
		return nil, rpc.FieldErrorf("keys", fmt.Sprintf("1 to %d keys", maxReadKeys), "%d", len(keys))
	}
	for i, key := range keys {
		if err := kvop.CheckKey(fmt.Sprintf("keys[%d]", i), key); err != nil {
			return nil, rpc.FromError(err)
		}
	}
	response := &pb.ReadResponse{Items: make([]*pb.KeyValue, 0, len(keys))}
	view := s.snapshotFor(ctx, request)
	err := view(func(tx *store.Tx) error {
		size := 0
		for _, key := range keys {
			value, err := tx.Get(key)
			if err != nil {
				return err
			}
			if size += len(key) + len(value); size > maxResponseBytes {
				return rpc.FieldErrorf("keys", fmt.Sprintf("values of at most %d bytes together", maxResponseBytes), "more: ask for fewer keys")
			}
			response.Items = append(response.Items, &pb.KeyValue{Key: key, Exists: value != nil, ValueJson: value})
		}
		return nil
	})
	if err != nil {
		return nil, readError(ctx, err)
	}
	return response, nil
}

// snapshotFor opens the snapshot from which request is served.
func (s *kvStore) snapshotFor(ctx context.Context, request *pb.ReadRequest) store.Snapshot {
	if request.GetStale() || s.Failure() != nil { // a failed store releases no locks, and its snapshots fail
		return s.Snapshot()
	}
	if deadline, ok := ctx.Deadline(); ok { // stop waiting early enough for a LOCKED error to reach the client
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, deadline.Add(-min(time.Until(deadline)/10, 50*time.Millisecond)))
		defer cancel()
	}
	return s.locks.snapshot(ctx, request.GetKeys())
}

// checkName rejects a read addressed to another participant, as happens with a wrong registry endpoint (P14).
func (s *kvStore) checkName(participant string) error {
	if own := s.options.Name; participant != "" && own != "" && participant != own {
		return rpc.Errorf(rpc.ReasonWrongParticipant,
			"the read is for participant %q, this is %q: fix the endpoint in the registry", participant, own)
	}
	return nil
}

func readError(ctx context.Context, err error) error {
	locked, _ := errors.AsType[*lockTimeoutError](err)
	switch {
	case locked != nil && errors.Is(ctx.Err(), context.Canceled):
		return rpc.FromError(ctx.Err())
	case locked != nil:
		e := rpc.Errorf(rpc.ReasonLocked, "%w: try again, or read stale", err)
		e.Txn = locked.holder
		return e
	case errors.Is(err, store.ErrClosed):
		return rpc.Errorf(rpc.ReasonShuttingDown, "%w", err)
	}
	return rpc.FromError(err)
}

// Scan lists committed keys in order without waiting for locks. Pages are not consistent with each other while
// transactions run; the response's Locks shows whether any do.
func (s *kvStore) Scan(ctx context.Context, request *pb.ScanRequest) (*pb.ScanResponse, error) {
	if err := s.checkName(request.GetParticipant()); err != nil {
		return nil, err
	}
	limit := cmp.Or(int(request.GetLimit()), defaultScan)
	if limit > maxScanLimit {
		return nil, rpc.FieldErrorf("limit", fmt.Sprintf("0 to %d keys", maxScanLimit), "%d", limit)
	}
	for field, text := range map[string]string{"prefix": request.GetPrefix(), "after": request.GetAfter()} {
		if len(text) > kvop.MaxKeyBytes {
			return nil, rpc.FieldErrorf(field, fmt.Sprintf("0 to %d bytes", kvop.MaxKeyBytes), "%d bytes", len(text))
		}
	}
	// Count the locks first: if there are none, the snapshot includes all earlier commits.
	response := &pb.ScanResponse{Locks: uint32(s.locks.size())}
	prefix := request.GetPrefix()
	err := s.View(func(tx *store.Tx) error {
		from := max(prefix, request.GetAfter()+"\x00") // no key is empty
		size := 0
		return tx.Scan(from, func(key string, value []byte) (more bool, _ error) {
			if !strings.HasPrefix(key, prefix) {
				return false, nil
			}
			if len(response.Items) == limit || size > maxResponseBytes {
				response.More = true
				return false, nil
			}
			response.Items = append(response.Items, &pb.KeyValue{Key: key, Exists: true, ValueJson: bytes.Clone(value)})
			size += len(key) + len(value)
			return true, nil
		})
	})
	if err != nil {
		return nil, readError(ctx, err)
	}
	return response, nil
}
