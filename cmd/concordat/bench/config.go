package bench

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/kvop"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Limits of a Config. With those in Validate, they keep the load feasible for one process with a few hundred MiB.
const (
	MaxConcurrency = 4096
	MaxRate        = 100_000.0
	maxSkew        = 5.0
)

// Config describes the load of Run.
type Config struct {
	// Nodes are the addresses, host:port, of some or all nodes.
	Nodes []string
	// Dial changes how the clients connect.
	Dial []rpc.DialOption
	// Participants names the KV participants to use. If empty, all active KV participants are used.
	Participants []string
	// Branches is the number of participants per transaction.
	Branches int
	// See Load for these five fields. Seed also determines what each operation does.
	Concurrency int
	Rate        float64
	Arrivals    string
	Backlog     int
	Seed        uint64
	// The load runs unmeasured for Warmup, then measured for Duration.
	Warmup, Duration time.Duration
	// Payload is the size of the value that each branch puts, in bytes; 0 puts none.
	Payload int
	// ReadShare is the fraction of operations that are single-key reads, 0 to 1.
	ReadShare float64
	// Keys is the number of keys per participant.
	Keys int
	// Skew is the exponent of a Zipf distribution over the keys; 0 is uniform.
	Skew float64
	// Wait selects whether Submit returns at the decision or at completion.
	Wait pb.Wait
	// Timeout is a transaction's prepare timeout. Deadline is how long a caller waits for a response.
	Timeout, Deadline time.Duration
	// Keep leaves the keys in the participants.
	Keep bool
	// Stage, if set, receives a message at the start of each stage and a progress line every second. It is
	// never called concurrently.
	Stage func(string)
}

// Open reports whether the load is an open loop.
func (c Config) Open() bool { return c.Rate > 0 }

// Validate returns a *fsm.FieldError for the first invalid field, named after its command-line flag.
func (c Config) Validate() error {
	if err := cmp.Or(
		between("branches", c.Branches, 1, fsm.MaxBranches),
		between("concurrency", c.Concurrency, 1, MaxConcurrency),
		allowed("rate", c.Rate >= 0 && c.Rate <= MaxRate, fmt.Sprintf("0 (a closed loop) to %v", MaxRate), c.Rate),
		allowed("arrivals", c.Arrivals == Poisson || c.Arrivals == Even, "poisson or even", strconv.Quote(c.Arrivals)),
		between("backlog", c.Backlog, 1, 1_000_000),
		between("warmup", c.Warmup, 0, time.Hour),
		between("duration", c.Duration, 100*time.Millisecond, 24*time.Hour),
		between("payload", c.Payload, 0, kvop.MaxValueBytes),
		between("read-share", c.ReadShare, 0, 1),
		between("keys", c.Keys, 1, 1_000_000),
		between("skew", c.Skew, 0, maxSkew),
		between("timeout", c.Timeout, fsm.MinTimeout, fsm.MaxTimeout),
		between("deadline", c.Deadline, fsm.MinTimeout, 10*time.Minute),
		allowed("wait", c.Wait == pb.Wait_DECIDED || c.Wait == pb.Wait_COMPLETED, "decided or completed", c.Wait),
	); err != nil {
		return err
	}
	for i, name := range c.Participants {
		if err := fsm.CheckParticipant("participants", name); err != nil {
			return err
		}
		if slices.Contains(c.Participants[:i], name) {
			return &fsm.FieldError{Field: "participants", Limit: "each name once", Got: name + " twice"}
		}
	}
	n := len(c.Participants)
	size := len(newWorkload(Config{Payload: c.Payload}).payload(c.Keys - 1))
	return cmp.Or(
		allowed("branches", n == 0 || n >= c.Branches, fmt.Sprintf("at most %d, the number of --participants", n), c.Branches),
		allowed("payload", size <= fsm.MaxPayloadBytes && size*c.Branches <= fsm.MaxTransactionBytes,
			fmt.Sprintf("%d branches of at most %d bytes each and %d bytes in total, including encoding", c.Branches, fsm.MaxPayloadBytes, fsm.MaxTransactionBytes),
			fmt.Sprintf("%d bytes per branch", size)),
	)
}

func between[T cmp.Ordered](field string, v, low, high T) error {
	return allowed(field, v >= low && v <= high, fmt.Sprintf("%v to %v", low, high), v)
}

func allowed(field string, ok bool, limit string, got any) error {
	if ok {
		return nil
	}
	return &fsm.FieldError{Field: field, Limit: limit, Got: fmt.Sprint(got)}
}

// ParseSkew parses "uniform" (0) or a Zipf exponent. An error is a *fsm.FieldError.
func ParseSkew(text string) (float64, error) {
	if text == "uniform" {
		return 0, nil
	}
	s, err := strconv.ParseFloat(text, 64)
	return s, allowed("skew", err == nil && s >= 0.01 && s <= maxSkew,
		"uniform, or a Zipf exponent from 0.01 to 5", strconv.Quote(text))
}
