package cluster

import (
	"errors"

	"github.com/hashicorp/raft"
)

// ProposalStatus says what an error of Propose leaves open (P10).
type ProposalStatus uint8

// The statuses. The zero value is the one that promises nothing.
const (
	// Unknown: the command may have been applied, or may be later.
	Unknown ProposalStatus = iota
	// NotApplied: the command is in no log and never will be by this call.
	NotApplied
	// Applied: there was no error.
	Applied
)

// Errors of Propose and its kin that are this package's own.
var (
	// ErrNotLeading: no leadership runs here (RunLeadership), so nothing is proposed.
	ErrNotLeading = errors.New("this node does not lead")
	// ErrQueueFull: too many bytes of commands wait; try again later.
	ErrQueueFull = errors.New("the proposal queue is full")
	// ErrTooLarge: one command is larger than a log entry may be.
	ErrTooLarge = errors.New("the command is larger than a log entry may be")
	// ErrUnencodable: a string of the command is not UTF-8; it is wrong for good.
	ErrUnencodable = errors.New("the command cannot be encoded")
	// ErrClosed: the replica is closed or closing.
	ErrClosed = errors.New("the replica is closed")
	// ErrAbandoned: the replica closed or failed while the command was with Raft.
	ErrAbandoned = errors.New("the replica stopped while the command was under way")
)

// ProposalStatusOf classifies an error of Propose or ProposeLazy. A command that the
// state machine rejects is no error but a Result. What is not known for sure
// to be out of every log is Unknown.
func ProposalStatusOf(err error) ProposalStatus {
	if err == nil {
		return Applied
	}
	for _, sure := range []error{
		// Refused by Raft's main loop before it wrote anything.
		raft.ErrNotLeader, raft.ErrEnqueueTimeout, raft.ErrLeadershipTransferInProgress,
		// Refused here, before Raft saw it.
		ErrNotLeading, ErrQueueFull, ErrTooLarge, ErrUnencodable, ErrClosed,
	} {
		if errors.Is(err, sure) {
			return NotApplied
		}
	}
	return Unknown
}
