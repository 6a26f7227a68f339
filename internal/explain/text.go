package explain

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// IfSet formats an optional part of a text. It returns "" for the zero value.
func IfSet[T comparable](format string, value T) string {
	var zero T
	if value == zero {
		return ""
	}
	return fmt.Sprintf(format, value)
}

// ReasonText formats a reason as "CODE at PARTICIPANT: message", and nil as "".
func ReasonText(r *pb.Reason) string {
	if r == nil {
		return ""
	}
	return EnumName(r.GetCode().String(), "CODE_") + IfSet(" at %s", r.GetParticipant()) + IfSet(": %s", r.GetMessage())
}

// StateName returns the name of a state without its prefix.
func StateName(s pb.State) string { return EnumName(s.String(), "STATE_") }

// OutcomeName returns COMMIT, ABORT or "not decided".
func OutcomeName(o pb.Outcome) string { return cmp.Or(EnumName(o.String(), "OUTCOME_"), "not decided") }

// VoteText returns a branch's vote, or "" if it has none.
func VoteText(b *pb.BranchStatus) string {
	if b.GetApplication() {
		return "PREPARED by the application"
	}
	return EnumName(b.GetVote().String(), "VOTE_")
}

// ResultText returns a branch's result as compact JSON or a quoted string, or a dash if there is none.
func ResultText(b *pb.BranchStatus) string {
	var compact bytes.Buffer
	switch {
	case b.GetResultUnavailable():
		return "(unavailable)"
	case len(b.GetResult()) == 0:
		return "-"
	case json.Compact(&compact, b.GetResult()) == nil:
		return compact.String()
	}
	return strconv.Quote(string(b.GetResult()))
}

// EnumName removes the prefix from an enum name. It returns "" for UNSPECIFIED.
func EnumName(name, prefix string) string {
	name = strings.TrimPrefix(name, prefix)
	if name == "UNSPECIFIED" {
		return ""
	}
	return name
}

// DurationText formats d with a precision that suits its size.
func DurationText(d time.Duration) string {
	switch d = max(d, 0); {
	case d < 10*time.Second:
		return d.Round(10 * time.Millisecond).String()
	case d < time.Hour:
		return d.Round(time.Second).String()
	case d < 48*time.Hour:
		return strings.TrimSuffix(d.Round(time.Minute).String(), "0s")
	}
	return strconv.Itoa(int(d/(24*time.Hour))) + "d"
}

// SecondsText is DurationText for a number of seconds.
func SecondsText(seconds float64) string {
	return DurationText(time.Duration(seconds * float64(time.Second)))
}

// ShareText formats a share from 0 to 1 as a percentage with three digits. Only none is 0%, and only all is 100%.
func ShareText(share float64) string {
	switch {
	case share > 0.999 && share < 1:
		return ">99.9%"
	case share > 0 && share < 0.001:
		return "<0.1%"
	}
	return fmt.Sprintf("%.3g%%", 100*share)
}

// Finished reports whether t is COMMITTED, ABORTED or MAY_HAVE_COMMITTED.
func Finished(t *pb.TransactionResponse) bool {
	return t.GetState() == pb.State_STATE_COMMITTED || t.GetState() == pb.State_STATE_ABORTED || t.GetState() == pb.State_STATE_MAY_HAVE_COMMITTED
}

// StateSince returns when t entered its current state, or the best available estimate.
func StateSince(t *pb.TransactionResponse) time.Time {
	switch {
	case Finished(t) && t.GetFinishedAt() != nil:
		return t.GetFinishedAt().AsTime()
	case t.GetState() != pb.State_STATE_PREPARING && t.GetDecidedAt() != nil:
		return t.GetDecidedAt().AsTime()
	case t.GetBegunAt() != nil:
		return t.GetBegunAt().AsTime()
	}
	return time.Now()
}

func dash(s string) string { return cmp.Or(s, "-") }

// Printable makes untrusted text safe for a terminal. It replaces control characters, line separators and
// bidirectional marks with spaces.
func Printable(s string) string {
	return strings.Map(func(r rune) rune {
		if rpc.IsControl(r) {
			return ' '
		}
		return r
	}, s)
}
