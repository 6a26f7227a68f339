package load

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"os/signal"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/internal/retry"
)

// Parameters of the load.
const (
	// Accounts is the number of accounts per participant.
	Accounts       = 20
	InitialBalance = 1000

	// listSlots and registerSlots are the numbers of active keys per participant. The keys change every epoch to
	// keep lists and register histories short.
	listSlots     = 24
	registerSlots = 2
	epoch         = 3 * time.Second

	// pace is a worker's pause between calls, so that the load does not saturate the machine.
	pace         = 8 * time.Millisecond
	watchTimeout = 3 * time.Second
)

// Config describes one client process.
type Config struct {
	Name         string
	Nodes        []string
	Participants []string
	Journal      string
	Workers      int
	Seed         uint64
	// Number must be unique among clients. It selects the range of values that this client writes.
	Number int64
	// Start is the value of Now at the start of the run.
	Start int64
}

// processVariable holds the Config of a client process.
const processVariable = "CONCORDAT_CHAOS_CLIENT"

// Environment returns the environment entry that makes Main run a client with cfg.
func Environment(cfg Config) string {
	text, _ := json.Marshal(cfg) // cannot fail
	return processVariable + "=" + string(text)
}

// Main runs a client until SIGTERM and exits if the process was started with Environment. Otherwise it returns
// immediately. Call it first in TestMain.
func Main() {
	if text := os.Getenv(processVariable); text != "" {
		localcluster.ExitWithParent()
		if err := run(text); err != nil {
			log.Fatal(err)
		}
		os.Exit(0)
	}
}

func run(config string) error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	var cfg Config
	if err := json.Unmarshal([]byte(config), &cfg); err != nil {
		return err
	}
	client, err := NewClient(ctx, cfg.Name, cfg.Nodes, cfg.Journal)
	if ctx.Err() != nil { // stopped before its first call
		return nil
	}
	if err != nil {
		return err
	}
	var value atomic.Int64
	value.Store(cfg.Number * 1_000_000_000)
	var running sync.WaitGroup
	for i := range cfg.Workers {
		w := &worker{Config: cfg, client: client, value: &value, random: rand.New(rand.NewPCG(cfg.Seed, uint64(i))), running: &running}
		running.Go(func() {
			for retry.Sleep(ctx, pace) == nil {
				w.call(ctx)
			}
		})
	}
	running.Wait()
	return client.Close()
}

type worker struct {
	Config
	client  *Client
	value   *atomic.Int64 // last value that the process has written; values are globally unique
	random  *rand.Rand
	running *sync.WaitGroup // all goroutines of the process
}

// call makes one random call.
func (w *worker) call(ctx context.Context) {
	switch n := w.random.IntN(100); {
	case n < 52:
		w.transact(ctx, w.client.newCall(Lists, w.listOps()))
	case n < 62:
		w.readLists(ctx)
	case n < 76:
		w.transact(ctx, w.client.newCall(Transfer, w.transferOps()))
	case n < 77:
		w.transact(ctx, w.client.newCall(Audit, AccountOps("get", 0, w.Participants...)))
	case n < 86:
		w.transact(ctx, w.client.newCall(Set, w.setOps()))
	case n < 94:
		w.read(ctx, ReadRegister, w.key("register", registerSlots))
	default:
		w.transactWatched(ctx)
	}
}

// deadline returns a random timeout for a call.
func (w *worker) deadline() time.Duration {
	return time.Duration(1500+w.random.IntN(6000)) * time.Millisecond
}

// transact submits one transaction and resolves an unknown outcome in the background.
func (w *worker) transact(ctx context.Context, call Call) Outcome {
	limited, cancel := context.WithTimeout(ctx, w.deadline())
	defer cancel()
	a := w.client.send(limited, call)
	if a.Outcome == Unknown {
		w.running.Go(func() { w.client.Resolve(ctx, call) })
	}
	return a.Outcome
}

// transactWatched submits a transaction while two goroutines poll its state.
func (w *worker) transactWatched(ctx context.Context) {
	call := w.client.newCall(Lists, w.listOps())
	watchCtx, stop := context.WithTimeout(ctx, watchTimeout)
	defer stop()
	var watchers sync.WaitGroup
	for range 2 {
		watchers.Go(func() { w.client.watch(watchCtx, call.ID) })
	}
	if w.transact(ctx, call) == Rejected {
		stop() // the transaction will never exist
	}
	watchers.Wait()
}

func (w *worker) participant() string { return w.Participants[w.random.IntN(len(w.Participants))] }

// key returns a random key of the current epoch.
func (w *worker) key(what string, slots int) string {
	return fmt.Sprintf("%s/%d/%d", what, w.random.IntN(slots), (Now()-w.Start)/int64(epoch))
}

// listOps returns appends and reads on one to four lists at one to three participants.
func (w *worker) listOps() []Op {
	var ops []Op
	keys := 1 + w.random.IntN(4)
	names := w.random.Perm(len(w.Participants))[:min(keys, 1+w.random.IntN(len(w.Participants)))]
	for i := range keys {
		p := w.Participants[names[i*len(names)/keys]]
		key := w.key("list", listSlots)
		get := Op{Participant: p, Do: "get", Key: key}
		put := func() Op { return Op{Participant: p, Do: "append", Key: key, Value: w.value.Add(1)} }
		switch w.random.IntN(12) {
		case 0, 1, 2, 3:
			ops = append(ops, get)
		case 4, 5, 6:
			ops = append(ops, put())
		case 7, 8:
			ops = append(ops, get, put())
		case 9:
			ops = append(ops, put(), get)
		case 10:
			ops = append(ops, get, put(), get)
		default:
			ops = append(ops, put(), put())
		}
	}
	return ops
}

// readLists reads random lists at one participant outside a transaction.
func (w *worker) readLists(ctx context.Context) {
	var keys []string
	for range 1 + w.random.IntN(4) {
		keys = append(keys, w.key("list", listSlots))
	}
	w.read(ctx, ReadLists, keys...)
}

func (w *worker) read(ctx context.Context, kind Kind, keys ...string) {
	ctx, cancel := context.WithTimeout(ctx, w.deadline()/4)
	defer cancel()
	w.client.Read(ctx, kind, w.participant(), keys...)
}

// Account returns the key of account n.
func Account(n int) string { return fmt.Sprintf("account/%d", n) }

// transferOps returns a transfer between two distinct random accounts.
func (w *worker) transferOps() []Op {
	amount := int64(1 + w.random.IntN(20))
	from := Op{Participant: w.participant(), Do: "add", Key: Account(w.random.IntN(Accounts)), Value: -amount}
	for {
		to := Op{Participant: w.participant(), Do: "add", Key: Account(w.random.IntN(Accounts)), Value: amount}
		if to.Participant != from.Participant || to.Key != from.Key {
			return []Op{from, to}
		}
	}
}

// AccountOps returns the same operation for every account.
func AccountOps(do string, value int64, participants ...string) (ops []Op) {
	for _, p := range participants {
		for n := range Accounts {
			ops = append(ops, Op{Participant: p, Do: do, Key: Account(n), Value: value})
		}
	}
	return ops
}

func (w *worker) setOps() []Op {
	return []Op{{Participant: w.participant(), Do: "put", Key: w.key("register", registerSlots), Value: w.value.Add(1)}}
}

// A bulk transaction fills its payload with long keys.
const (
	bulkKeys     = 55
	bulkKeyBytes = 1000
)

// BulkOps returns writes that consume disk space at a participant. n must be unique per call.
func BulkOps(participant string, n int64) []Op {
	var ops []Op
	for i := range bulkKeys {
		key := fmt.Sprintf("bulk/%d/%d/", n, i)
		ops = append(ops, Op{Participant: participant, Do: "put", Key: key + strings.Repeat("x", bulkKeyBytes-len(key))})
	}
	return ops
}
