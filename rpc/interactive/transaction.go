package interactive

import (
	"fmt"
	"iter"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
)

// The names of the HTTP headers and gRPC metadata.
const (
	TransactionHeader = "concordat-transaction" // request: ID/RUN
	OptionsHeader     = "concordat-options"     // request, optional: priority=N, idle-timeout-ms=N
	OwnersHeader      = "concordat-owners"      // request, optional: PARTICIPANT=OWNER, ...; OWNER names the endpoint with the open branch
	ReceiptHeader     = "concordat-receipt"     // response: a Report
)

var requestHeaders = []string{TransactionHeader, OptionsHeader, OwnersHeader}

// The default and the upper limit of Transaction.IdleTimeout.
const (
	DefaultIdleTimeout = 10 * time.Second
	MaxIdleTimeout     = time.Minute
)

// Transaction identifies one run of an interactive transaction.
type Transaction struct {
	// ID is the id under which the transaction is submitted.
	ID string
	// Run is 8 to 32 random characters of [A-Za-z0-9]. Any caller that knows ID and Run can join the transaction.
	Run string
	// Priority is the start of the first run, in microseconds since 1970. The lower one wins a lock conflict,
	// except that 0 loses against all others.
	Priority uint64
	// IdleTimeout is how long a participant keeps an open branch after its last operation: 1 ms to MaxIdleTimeout.
	IdleTimeout time.Duration
}

var runPattern = regexp.MustCompile(`^[A-Za-z0-9]{8,32}$`)

// Check returns an error for the first invalid field.
func (t Transaction) Check() error {
	if err := fsm.CheckID("id", t.ID); err != nil {
		return rpc.FromError(err)
	}
	if t.IdleTimeout < time.Millisecond || t.IdleTimeout > MaxIdleTimeout {
		return rpc.FieldErrorf("idle timeout", "1ms to "+MaxIdleTimeout.String(), "%s", t.IdleTimeout)
	}
	return CheckRun(t.Run)
}

// CheckRun returns an error unless run is valid as Transaction.Run.
func CheckRun(run string) error {
	if !runPattern.MatchString(run) {
		return rpc.FieldErrorf("run", "8 to 32 random characters of [A-Za-z0-9]", "%.40q", run)
	}
	return nil
}

// writeHeaders sets the headers of an outgoing request.
func (s *Scope) writeHeaders(set func(name, value string)) {
	set(TransactionHeader, s.ID+"/"+s.Run)
	set(OptionsHeader, fmt.Sprintf("priority=%d, idle-timeout-ms=%d", s.Priority, s.IdleTimeout.Milliseconds()))
	s.mu.Lock()
	defer s.mu.Unlock()
	var owners []string
	for participant, owner := range s.owners {
		owners = append(owners, participant+"="+owner)
	}
	if owners != nil {
		set(OwnersHeader, strings.Join(owners, ", "))
	}
}

// readHeaders returns the scope of an incoming request, or nil if it carries no transaction. It ignores unknown
// options, so that later versions can add some.
func readHeaders(get func(name string) []string) (*Scope, error) {
	values := get(TransactionHeader)
	if len(values) == 0 {
		return nil, nil
	}
	id, run, ok := strings.Cut(values[0], "/")
	if !ok || len(values) > 1 {
		return nil, rpc.FieldErrorf(TransactionHeader, "one value ID/RUN, such as trip-7/k3v9x2qa", "%.100q", strings.Join(values, ", "))
	}
	s := NewScope(Transaction{ID: id, Run: run, IdleTimeout: DefaultIdleTimeout})
	for option := range elements(get(OptionsHeader)) {
		var err error
		switch name, value, _ := strings.Cut(option, "="); name {
		case "priority":
			s.Priority, err = strconv.ParseUint(value, 10, 63)
		case "idle-timeout-ms":
			var ms uint64
			ms, err = strconv.ParseUint(value, 10, 32)
			s.IdleTimeout = time.Duration(ms) * time.Millisecond
		}
		if err != nil {
			return nil, rpc.FieldErrorf(OptionsHeader, "a priority below 2^63 and an idle-timeout-ms of 1 to 60000", "%.100q", option)
		}
	}
	for element := range elements(get(OwnersHeader)) {
		participant, owner, _ := strings.Cut(element, "=")
		if fsm.CheckParticipant("", participant) != nil || !isHex(owner, ownerDigits) || len(s.owners) == fsm.MaxBranches {
			return nil, rpc.FieldErrorf(OwnersHeader, fmt.Sprintf("at most %d of PARTICIPANT=OWNER", fsm.MaxBranches), "%.100q", element)
		}
		s.owners[participant] = owner
	}
	return s, s.Check()
}

// elements yields the comma-separated elements of header values.
func elements(values []string) iter.Seq[string] {
	return func(yield func(string) bool) {
		for _, value := range values {
			for element := range strings.SplitSeq(value, ",") {
				if !yield(strings.TrimSpace(element)) {
					return
				}
			}
		}
	}
}
