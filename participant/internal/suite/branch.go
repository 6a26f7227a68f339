package suite

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/kvop"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// branch is one participant's part of one attempt of a transaction.
type branch struct {
	resource.Work
	key string // the key that the payload increments
}

func (b branch) String() string {
	return fmt.Sprintf("%s attempt %s digest %x (key %s)", b.ID, b.Attempt, b.Digest[:4], b.key)
}

func (b branch) withPayload(key string, payload []byte) branch {
	b.key = key
	b.Payload = payload
	b.Digest = fsm.DigestOf(payload)
	return b
}

// at returns a copy of b with attempt and priority a.
func (b branch) at(a rpc.Attempt) branch {
	b.Attempt = a
	b.Priority = a
	return b
}

// newBranch returns a branch of a new transaction that increments a new key.
func (s *session) newBranch() branch { return s.branchOn(s.unique("k")) }

// branchOn returns a branch of a new transaction that increments key.
func (s *session) branchOn(key string) branch { return s.withID(s.unique("t"), key) }

func (s *session) withID(id, key string) branch {
	b := branch{Work: resource.Work{Ref: resource.Ref{ID: id}}}
	return b.at(s.nextAttempt()).withPayload(key, s.increment(key))
}

// increment returns a payload that adds one to key. The default payload also reads the key.
func (s *session) increment(key string) []byte {
	switch {
	case s.cfg.Harness != nil:
		return s.cfg.Harness.Work(key)
	case s.cfg.Payload != "":
		return []byte(strings.ReplaceAll(s.cfg.Payload, keyPlaceholder, key))
	}
	return kvop.Encode([]kvop.Op{{Kind: kvop.Add, Key: key, Delta: 1}, {Kind: kvop.Get, Key: key}})
}

// checkEffects checks that the value of each key equals the number of branches committed on it.
func (t *checkRun) checkEffects() {
	if t.cfg.Payload != "" {
		return
	}
	for _, key := range slices.Sorted(maps.Keys(t.counts)) {
		t.checkEffect(key, t.counts[key])
	}
}

func (t *checkRun) checkEffect(key string, want int64) {
	if got := t.count(key); got != want {
		t.fail(fmt.Sprintf("a read of %s in a separate branch", key), fmt.Sprintf("the value %d", want), "%d", got)
	}
}

// count returns the committed value of key. Without a Harness, it prepares a read and rolls it back.
func (t *checkRun) count(key string) int64 {
	if t.local != nil {
		n, err := t.cfg.Harness.Effect(t.ctx, key)
		if err != nil {
			t.fail("Effect of "+key, "a count", "%v", err)
		}
		return n
	}
	b := t.branchOn(key).withPayload(key, kvop.Encode([]kvop.Op{{Kind: kvop.Get, Key: key}}))
	v := t.retryVote(b)
	results, err := kvop.ParseResults(v.result)
	if v.err != nil || v.kind == pb.Vote_VOTE_ABORTED || err != nil || len(results) != 1 {
		t.fail("Prepare of a branch that gets "+key, `VOTE_PREPARED or VOTE_READ_ONLY with the result {"results":[{"key":…,"exists":…,"value":…}]}`, "%s", v)
	}
	if v.prepared() {
		t.rollback(b)
	}
	n, _ := results[0].Value.Number() // 0 if the key does not exist
	return n
}
