package kv

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"

	"github.com/concordat-tx/concordat/internal/kvop"
	"github.com/concordat-tx/concordat/internal/strictjson"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/participant/internal/journalpb"
	"github.com/concordat-tx/concordat/participant/internal/store"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Limits of a branch.
const (
	// maxStoredBytes limits a value's kvop.Value.Size, because every append rewrites the whole list.
	maxStoredBytes = 256 << 10
	// maxJSONBytes limits a value's JSON encoding, in which one byte needs at most six.
	maxJSONBytes = 8 * maxStoredBytes
	// maxBranchKeys limits the keys that a branch locks.
	maxBranchKeys = 4096
	// maxBranchBytes limits the total size of the keys and values that a branch writes.
	maxBranchBytes = 4 << 20
)

var errTxEnded = errors.New("kv: Tx used after its Work returned")

// Work executes one branch and returns its result. Keys are locked on first use and stay locked until the decision.
// Changes made through tx become visible only when the transaction commits. The result, at most 64 KiB, is
// returned to the client. Work must have no effects outside tx, because they cannot be rolled back.
//
// An error discards all changes. An error from tx, participant.Refuse or participant.Conflict aborts the branch with its
// reason, a participant.Transient error is retried, and any other error aborts it with the reason FAILED.
type Work func(ctx context.Context, tx *Tx, w participant.Work) (result []byte, err error)

// conditionf returns a refusal with the reason CONDITION.
func conditionf(format string, args ...any) error {
	return abort.Errorf(pb.Reason_CONDITION, format, args...)
}

// Tx is a branch's view of the store: committed values plus its own changes. It is valid until Work
// returns and is not safe for concurrent use. The first error is sticky: all later calls return it, and the
// branch fails even if Work ignores it.
//
// A value is a string, an int64, or a []any of them, and has at most 256 KiB. Put and Append also accept an int. A
// branch may use 4,096 keys and write 4 MiB.
type Tx struct {
	ctx      context.Context
	store    *kvStore
	owner    *lockOwner
	cells    map[string]*cell
	bytes    int
	err      error
	prepared bool // the branch is durable and keeps its locks
}

// cell is the branch's copy of one key. A zero value means that the key does not exist.
type cell struct {
	value kvop.Value
	known bool // value was read or written
	mode  lockMode
	dirty bool
}

// Lock locks keys exclusively, in sorted order. It is optional, but locking early reduces conflicts.
func (tx *Tx) Lock(keys ...string) error {
	modes := make(map[string]lockMode, len(keys))
	for _, key := range keys {
		modes[key] = exclusive
	}
	return tx.lock(modes)
}

// lock acquires locks in key order.
func (tx *Tx) lock(modes map[string]lockMode) error {
	for _, key := range slices.Sorted(maps.Keys(modes)) {
		tx.cell(key, modes[key])
	}
	return tx.err
}

// cell locks key and returns its cell without loading the value. Once tx has failed, it returns an empty cell.
func (tx *Tx) cell(key string, m lockMode) *cell {
	c := tx.cells[key]
	if c == nil && tx.err == nil {
		c = &cell{}
		tx.cells[key] = c
		if err := kvop.CheckKey("key", key); err != nil {
			tx.err = abort.Errorf(pb.Reason_INVALID, "%v", err)
		} else if len(tx.cells) > maxBranchKeys {
			tx.err = abort.Errorf(pb.Reason_INVALID, "the branch touches more than %d keys", maxBranchKeys)
		}
	}
	if tx.err == nil && c.mode < m {
		if tx.err = tx.store.locks.acquire(tx.ctx, tx.owner, key, m); tx.err == nil {
			c.mode = m
		}
	}
	if tx.err != nil {
		return &cell{}
	}
	return c
}

// read locks key and returns its value, which is durable because earlier writers sync before they unlock (I1).
func (tx *Tx) read(key string, m lockMode) kvop.Value {
	c := tx.cell(key, m)
	if tx.err == nil && !c.known {
		c.known = true
		tx.err = tx.store.Latest(func(data *store.Tx) error {
			b, err := data.Get(key)
			if err != nil || b == nil {
				return err
			}
			c.value, err = kvop.ParseValue(b, maxJSONBytes)
			return data.Corrupt(key, err)
		})
	}
	return c.value
}

// Get returns the value of key, or nil if there is none.
func (tx *Tx) Get(key string) (any, error) {
	v := tx.read(key, shared)
	if tx.err != nil {
		return nil, tx.err
	}
	return plain(v), nil
}

// Put sets key to value.
func (tx *Tx) Put(key string, value any) error {
	v := tx.valueOf(value)
	tx.cell(key, exclusive) // errors of the key and its lock come first
	if err := kvop.CheckValue("the value of key "+quoteKey(key), v, maxStoredBytes); err != nil {
		return tx.failf("%v", err)
	}
	return tx.set(key, v)
}

// Delete removes key, if it exists.
func (tx *Tx) Delete(key string) error { return tx.set(key, kvop.Value{}) }

// Append appends elements to the list at key, creating the list if necessary.
func (tx *Tx) Append(key string, elements ...any) error {
	list, _ := tx.valueOf(elements).Elements()
	return tx.append(key, list)
}

func (tx *Tx) append(key string, elements []kvop.Value) error {
	v := tx.read(key, exclusive)
	if t := v.Type(); t != 0 && t != kvop.List {
		return tx.failf("append to key %s: found %s, which is not a list", quoteKey(key), describe(v))
	}
	v = v.With(elements...)
	if err := kvop.CheckValue("the list at key "+quoteKey(key), v, maxStoredBytes); err != nil {
		return tx.failf("%v", err)
	}
	return tx.set(key, v)
}

// Add adds delta to the integer at key (0 if missing) and returns the sum. It aborts the branch if the value is
// not an integer, or if the sum overflows or is outside [min, max]. A nil bound is not checked.
func (tx *Tx) Add(key string, delta int64, min, max *int64) (int64, error) {
	v := tx.read(key, exclusive)
	n, ok := v.Number()
	sum := n + delta
	switch {
	case tx.err != nil:
		return 0, tx.err
	case !ok && v.Type() != 0:
		return 0, tx.failf("add to key %s: found %s, which is not an integer", quoteKey(key), describe(v))
	case delta > 0 && n > math.MaxInt64-delta || delta < 0 && n < math.MinInt64-delta:
		return 0, tx.failf("add to key %s: found %d, adding %d overflows 64 bits", quoteKey(key), n, delta)
	case min != nil && sum < *min:
		return 0, tx.failf("add to key %s: found %d, adding %d gives less than the minimum %d", quoteKey(key), n, delta, *min)
	case max != nil && sum > *max:
		return 0, tx.failf("add to key %s: found %d, adding %d gives more than the maximum %d", quoteKey(key), n, delta, *max)
	}
	return sum, tx.set(key, kvop.Number(sum))
}

func (tx *Tx) set(key string, v kvop.Value) error {
	c := tx.cell(key, exclusive)
	if c.dirty {
		tx.bytes -= len(key) + c.value.Size()
	}
	tx.bytes += len(key) + v.Size()
	if tx.bytes > maxBranchBytes {
		return tx.failf("the branch writes more than %d bytes", maxBranchBytes)
	}
	c.value = v
	c.known = true
	c.dirty = true
	return tx.err
}

// valueOf converts a value from Work. It fails tx if v has another type.
func (tx *Tx) valueOf(v any) kvop.Value {
	switch v := v.(type) {
	case string:
		return kvop.Text(v)
	case int:
		return kvop.Number(int64(v))
	case int64:
		return kvop.Number(v)
	case []any:
		list := make([]kvop.Value, len(v))
		for i, e := range v {
			list[i] = tx.valueOf(e)
		}
		return kvop.ListOf(list...)
	}
	tx.err = cmp.Or(tx.err, fmt.Errorf("kv: a value must be a string, an int, an int64 or a []any of them, got %T", v))
	return kvop.Value{}
}

// plain converts a value for Work.
func plain(v kvop.Value) any {
	if text, ok := v.Text(); ok {
		return text
	}
	if n, ok := v.Number(); ok {
		return n
	}
	elements, ok := v.Elements()
	if !ok {
		return nil
	}
	list := make([]any, len(elements))
	for i, e := range elements {
		list[i] = plain(e)
	}
	return list
}

// failf fails tx with the reason CONDITION, unless it has already failed, and returns its error.
func (tx *Tx) failf(format string, args ...any) error {
	tx.err = cmp.Or(tx.err, conditionf(format, args...))
	return tx.err
}

// encode returns the branch's locks and changes in key order, or nil if tx is nil.
func (tx *Tx) encode() *journalpb.KVBranch {
	if tx == nil {
		return nil
	}
	b := &journalpb.KVBranch{}
	for _, key := range slices.Sorted(maps.Keys(tx.cells)) {
		c := tx.cells[key]
		b.Locks = append(b.Locks, &journalpb.KVBranch_Lock{Key: key, Exclusive: c.mode == exclusive})
		if c.dirty {
			effect := &journalpb.KVBranch_Effect{Key: key}
			if c.value.Type() != 0 {
				effect.Value = c.value.AppendJSON(nil)
			}
			b.Redo = append(b.Redo, effect)
		}
	}
	return b
}

func quoteKey(key string) string { return strictjson.Clip(strconv.Quote(key)) }

// describe formats v for an error message.
func describe(v kvop.Value) string {
	if v.Type() == 0 {
		return "nothing"
	}
	if s, ok := v.Text(); ok && len(s) > 1024 {
		return strictjson.Clip(strconv.Quote(s[:1024]))
	}
	return strictjson.Clip(v.String())
}

func checkValue(b []byte) error {
	_, err := kvop.ParseValue(b, maxJSONBytes)
	return err
}
