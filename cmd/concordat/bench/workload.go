package bench

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"sort"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/kvop"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// Keys are created and deleted in chunks, one transaction each, well below the nodes' size limits.
	chunkKeys        = 64
	chunkBytes       = 24 << 10
	chunkConcurrency = 4
	chunkTimeout     = 30 * time.Second
	// countersPerRead is the batch size of sum. A read waits for prepared writers.
	countersPerRead = 500
	readTimeout     = 30 * time.Second
)

// workload describes the keys of a run and the operations on them. For each key number, every participant stores a
// counter and, unless Config.Payload is 0, a value.
type workload struct {
	cfg    Config
	prefix string
	filler kvop.Value
	// cdf[k] is the weight of the keys <= k. If nil, keys are uniformly distributed.
	// rand.Zipf cannot be used: it needs an exponent above 1, and 0.99 is the usual one.
	cdf []float64
}

// newWorkload chooses a random prefix for the keys.
func newWorkload(cfg Config) *workload {
	w := &workload{cfg: cfg, prefix: fmt.Sprintf("bench/%012x/", rand.Uint64N(1<<48)), filler: kvop.Text(strings.Repeat("x", cfg.Payload))}
	if cfg.Skew > 0 {
		sum := 0.0
		for k := range cfg.Keys {
			sum += math.Pow(float64(k+1), -cfg.Skew)
			w.cdf = append(w.cdf, sum)
		}
	}
	return w
}

// choice holds the random parameters of one operation.
type choice struct {
	read         bool
	participants []int // a read has one
	keys         []int // one for each participant
}

// choose derives an operation from only the seed and its number, so runs are reproducible.
func (w *workload) choose(number uint64) choice {
	r := rand.New(rand.NewPCG(w.cfg.Seed, number))
	c := choice{read: r.Float64() < w.cfg.ReadShare}
	count := w.cfg.Branches
	if c.read {
		count = 1
	}
	c.participants = r.Perm(len(w.cfg.Participants))[:count]
	for range count {
		c.keys = append(c.keys, w.key(r))
	}
	return c
}

func (w *workload) key(r *rand.Rand) int {
	if w.cdf == nil {
		return r.IntN(w.cfg.Keys)
	}
	return sort.SearchFloat64s(w.cdf, r.Float64()*w.cdf[len(w.cdf)-1])
}

func (w *workload) counter(k int) string { return fmt.Sprintf("%sn/%06d", w.prefix, k) }
func (w *workload) value(k int) string   { return fmt.Sprintf("%sv/%06d", w.prefix, k) }

// readKey returns the key to read for key number k.
func (w *workload) readKey(k int) string {
	if w.cfg.Payload == 0 {
		return w.counter(k)
	}
	return w.value(k)
}

// ops applies op to counter k. If there is a value, it is deleted with the counter, and otherwise written.
func (w *workload) ops(k int, op kvop.Op) []kvop.Op {
	op.Key = w.counter(k)
	switch {
	case w.cfg.Payload == 0:
		return []kvop.Op{op}
	case op.Kind == kvop.Delete:
		return []kvop.Op{op, {Kind: kvop.Delete, Key: w.value(k)}}
	}
	return []kvop.Op{op, {Kind: kvop.Put, Key: w.value(k), Value: w.filler}}
}

// payload returns the payload of a branch that increments counter k.
func (w *workload) payload(k int) []byte {
	return kvop.Encode(w.ops(k, kvop.Op{Kind: kvop.Add, Delta: 1}))
}

// applyToAll executes op for every key number at every participant, in chunks.
func (w *workload) applyToAll(ctx context.Context, c *client.Client, op kvop.Op) error {
	step := min(chunkKeys, max(1, chunkBytes/(w.cfg.Payload+200)))
	group, working := errgroup.WithContext(ctx)
	group.SetLimit(chunkConcurrency)
	for from := 0; from < w.cfg.Keys && working.Err() == nil; from += step {
		var ops []kvop.Op
		for k := from; k < min(from+step, w.cfg.Keys); k++ {
			ops = append(ops, w.ops(k, op)...)
		}
		payload := kvop.Encode(ops)
		for _, name := range w.cfg.Participants {
			group.Go(func() error { return commit(working, c, name, payload) })
		}
	}
	return cmp.Or(group.Wait(), context.Cause(ctx))
}

// commit executes a transaction of one branch.
func commit(ctx context.Context, c *client.Client, participant string, payload []byte) error {
	ctx, cancel := context.WithTimeout(ctx, chunkTimeout*3/2)
	defer cancel()
	resp, err := c.Submit(ctx, &pb.SubmitRequest{
		Branches: []*pb.Branch{{Participant: participant, Payload: payload}},
		Wait:     pb.Wait_COMPLETED, Timeout: durationpb.New(chunkTimeout),
	})
	if err != nil {
		return rpc.FromError(err) // drop the advice of an UnknownOutcome: the user cannot retry this id
	}
	if resp.GetOutcome() != pb.Outcome_COMMIT {
		return fmt.Errorf("a transaction aborted: %s at %s: %s",
			abortName(resp.GetReason().GetCode()), participant, resp.GetReason().GetMessage())
	}
	return nil
}

// sum adds up the counters of one participant.
func (w *workload) sum(ctx context.Context, c *client.Client, name string) (total int64, err error) {
	for from := 0; from < w.cfg.Keys; from += countersPerRead {
		var keys []string
		for k := from; k < min(from+countersPerRead, w.cfg.Keys); k++ {
			keys = append(keys, w.counter(k))
		}
		reading, cancel := context.WithTimeout(ctx, readTimeout)
		items, err := c.ReadKV(reading, name, keys...)
		cancel()
		if err != nil {
			return 0, err
		}
		if len(items) != len(keys) {
			return 0, fmt.Errorf("%s returned %d of %d keys", name, len(items), len(keys))
		}
		for i, item := range items {
			v, err := kvop.ParseValue(item.GetValueJson(), kvop.MaxValueBytes)
			n, isNumber := v.Number()
			if err != nil || !isNumber {
				return 0, fmt.Errorf("%s: the value of %s is not a number: %q", name, keys[i], item.GetValueJson())
			}
			total += n
		}
	}
	return total, nil
}
