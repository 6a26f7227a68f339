package kv

import (
	"cmp"
	"context"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/kvop"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Operations is a Work that runs the JSON operations of docs/guides/http.md, as 'concordat agent kv' does. With it, every
// caller that may use the participant can read and change every key.
//
// The participant has the kind "kv", to which the commands send operations, only if Options.Work is Operations itself.
func Operations(_ context.Context, tx *Tx, w participant.Work) ([]byte, error) {
	ops, err := kvop.Parse(w.Payload)
	if err != nil {
		return nil, abort.Errorf(pb.Reason_INVALID, "%v", err)
	}
	// Lock each key up front in its strongest mode, because a later upgrade could conflict.
	modes := make(map[string]lockMode, len(ops))
	for _, op := range ops {
		modes[op.Key] = max(modes[op.Key], shared)
		if op.Kind.Writes() {
			modes[op.Key] = exclusive
		}
	}
	if err := tx.lock(modes); err != nil {
		return nil, err
	}
	var results []kvop.Result
	for _, op := range ops {
		switch op.Kind {
		case kvop.Get:
			v := tx.read(op.Key, shared)
			results = append(results, kvop.Result{Key: op.Key, Exists: v.Type() != 0, Value: v})
		case kvop.Put:
			err = tx.set(op.Key, op.Value) // Parse has checked the value
		case kvop.Delete:
			err = tx.Delete(op.Key)
		case kvop.Append:
			err = tx.append(op.Key, op.Values)
		case kvop.Add:
			_, err = tx.Add(op.Key, op.Delta, op.Min, op.Max)
		case kvop.Check:
			err = checkCondition(op, tx.read(op.Key, shared))
		}
		if err := cmp.Or(tx.err, err); err != nil {
			return nil, err
		}
	}
	return encodeResults(results)
}

func checkCondition(op kvop.Op, v kvop.Value) error {
	switch {
	case op.Exists != nil && *op.Exists != (v.Type() != 0):
		return conditionf("check key %s: found %s, exists should be %t", quoteKey(op.Key), describe(v), *op.Exists)
	case op.Equals != nil && !op.Equals.Equal(v):
		return conditionf("check key %s: found %s, expected %s", quoteKey(op.Key), describe(v), describe(*op.Equals))
	}
	return nil
}

// encodeResults encodes results, or aborts if they exceed fsm.MaxResultBytes.
func encodeResults(results []kvop.Result) ([]byte, error) {
	size := 0
	for _, r := range results {
		size += len(r.Key) + r.Value.Size()
	}
	if size <= fsm.MaxResultBytes {
		b := kvop.EncodeResults(results)
		if size = len(b); size <= fsm.MaxResultBytes {
			return b, nil
		}
	}
	return nil, conditionf("the values read are %d bytes, a result may have %d: get fewer keys", size, fsm.MaxResultBytes)
}
