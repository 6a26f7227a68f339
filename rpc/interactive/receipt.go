package interactive

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
)

const (
	ownerDigits    = 8
	checksumDigits = 16
	payloadPrefix  = "concordat-receipt:"
	emptyReport    = "none"
)

// Receipt confirms operations in one participant's open branch. The branch votes PREPARED only if the receipts that
// the caller submits add up to exactly its operations (H1).
type Receipt struct {
	Participant string
	Owner       string // OwnerOf the endpoint that has the branch's session
	Count       uint64 // the number of operations
	Checksum    uint64 // the sum of their random ids, modulo 2^64
}

// OwnerOf returns the first 8 hexadecimal digits of the SHA-256 of an endpoint's registered address.
func OwnerOf(endpoint string) string {
	sum := sha256.Sum256([]byte(endpoint))
	return hex.EncodeToString(sum[:ownerDigits/2])
}

// String returns PARTICIPANT=OWNER.COUNT.CHECKSUM.
func (r Receipt) String() string {
	return fmt.Sprintf("%s=%s.%d.%016x", r.Participant, r.Owner, r.Count, r.Checksum)
}

// Payload returns the payload of the Prepare for the open branch.
func (r Receipt) Payload() []byte { return []byte(payloadPrefix + r.String()) }

// ParsePayload is the inverse of Receipt.Payload. It returns false for any other payload.
func ParsePayload(payload []byte) (Receipt, bool) {
	text, ok := bytes.CutPrefix(payload, []byte(payloadPrefix))
	if !ok {
		return Receipt{}, false
	}
	return parseReceipt(string(text))
}

func parseReceipt(text string) (Receipt, bool) {
	participant, text, _ := strings.Cut(text, "=")
	owner, text, _ := strings.Cut(text, ".")
	count, checksum, _ := strings.Cut(text, ".")
	n, err := strconv.ParseUint(count, 10, 64)
	if err != nil || fsm.CheckParticipant("", participant) != nil || !isHex(owner, ownerDigits) || !isHex(checksum, checksumDigits) {
		return Receipt{}, false
	}
	sum, err := strconv.ParseUint(checksum, 16, 64)
	return Receipt{participant, owner, n, sum}, err == nil
}

func isHex(text string, digits int) bool {
	return len(text) == digits && strings.Trim(text, "0123456789abcdef") == ""
}

// Failure says why a run cannot commit. Of several failures, the highest counts. The zero value means none.
type Failure uint8

const (
	// RollbackOnly: a call failed after a part of its work had succeeded (H2).
	RollbackOnly Failure = iota + 1
	// Exhausted: a participant has too many open branches.
	Exhausted
	// Lost: an open branch has ended, for example because its process restarted.
	Lost
	// Conflict: the run lost a lock conflict (H8).
	Conflict
	// Broken: an operation misused its session, for example by a COMMIT of its own.
	Broken
	// MissingReceipt: a call succeeded without a receipt, so its work may have been committed separately (H3).
	// It and Broken are the highest failures, because another run would repeat such work.
	MissingReceipt
)

var failureNames = []string{emptyReport, "rollback-only", "exhausted", "lost", "conflict", "broken", "missing-receipt"}

// String returns the name of f in the ReceiptHeader.
func (f Failure) String() string { return failureNames[f] }

// Retryable reports whether another run is safe and may succeed.
func (f Failure) Retryable() bool { return f == Exhausted || f == Lost || f == Conflict }

// Report is the content of one or more ReceiptHeaders.
type Report struct {
	Receipts []Receipt // one per participant
	Failure  Failure
}

// ParseReport adds up values of the ReceiptHeader. Its errors refer to them as field.
func ParseReport(field string, values []string) (Report, error) {
	var report Report
	for element := range elements(values) {
		if i := slices.Index(failureNames, element); i >= 0 {
			report.Failure = max(report.Failure, Failure(i))
			continue
		}
		receipt, ok := parseReceipt(element)
		if !ok {
			return Report{}, rpc.FieldErrorf(field, "values of the header "+ReceiptHeader+", such as seats=1f2e3d4c.1.8c1f03aa90d1e644", "%.120q", element)
		}
		if report.add(receipt); len(report.Receipts) > fsm.MaxBranches {
			return Report{}, rpc.FieldErrorf(field, fmt.Sprintf("at most %d participants", fsm.MaxBranches), "more")
		}
	}
	return report, nil
}

// add adds a receipt. A second owner for a participant means that the first one has lost its branch (H4).
func (r *Report) add(receipt Receipt) {
	i := slices.IndexFunc(r.Receipts, func(o Receipt) bool { return o.Participant == receipt.Participant })
	switch {
	case i < 0:
		r.Receipts = append(r.Receipts, receipt)
	case r.Receipts[i].Owner != receipt.Owner:
		r.Receipts[i], r.Failure = receipt, max(r.Failure, Lost) // keep the branch that needs a Release
	default:
		r.Receipts[i].Count += receipt.Count
		r.Receipts[i].Checksum += receipt.Checksum
	}
}

// ofCall returns r as the report of a call. If the call has failed and left work, the run cannot commit (H2).
func (r Report) ofCall(succeeded bool) Report {
	if !succeeded && len(r.Receipts) > 0 {
		r.Failure = max(r.Failure, RollbackOnly)
	}
	return r
}

// String returns the value of the ReceiptHeader.
func (r Report) String() string {
	var list []string
	for _, receipt := range r.Receipts {
		list = append(list, receipt.String())
	}
	if r.Failure != 0 {
		list = append(list, r.Failure.String())
	}
	return cmp.Or(strings.Join(list, ", "), emptyReport)
}
