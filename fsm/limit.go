package fsm

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"time"
)

// Hard limits of the protocol. The first five may be lowered by a node's
// configuration, never raised: they bound the size of a log entry.
const (
	MaxBranches           = 64        // branches per transaction
	MaxIDBytes            = 48        // XA leaves 64 bytes for cluster and transaction id together
	maxParticipantBytes   = 64        // a participant's name
	MaxPayloadBytes       = 64 << 10  // payload of one branch
	MaxTransactionBytes   = 256 << 10 // payload of one transaction
	MaxResultBytes        = 64 << 10  // result of one branch on the wire
	MaxLoggedResultBytes  = 4 << 10   // results of one transaction that Decide carries
	MaxReasonBytes        = 512       // text of one reason; longer text is truncated
	MaxNameBytes          = 400       // a transaction's name in the application; longer text is truncated
	MaxEndpoints          = 16        // endpoints of one participant
	MaxEndpointBytes      = 256       // one endpoint, host:port
	maxNodeIDBytes        = 64        // id of a node or of the cluster
	MaxKindBytes          = 64        // a participant's kind
	maxIncarnationBytes   = 64        // the incarnation of a participant's data
	MinTimeout            = 50 * time.Millisecond
	MaxTimeout            = 60 * time.Second
	DefaultTimeout        = 5 * time.Second
	DigestBytes           = 16
	DefaultRetentionAge   = time.Hour
	DefaultRetentionCount = 200_000
	// DefaultRetentionOutcomes covers one hour at 1,000 transactions per second, in about 140 MiB.
	DefaultRetentionOutcomes = 3_600_000
)

// Truncate shortens text to at most limit bytes. The result is valid UTF-8.
func Truncate(text string, limit int) string {
	return strings.ToValidUTF8(text[:min(len(text), limit)], "")
}

// Digest is the first 16 bytes of a SHA-256 hash. That rules out accidental collisions, and a client that
// constructs one harms only its own transaction.
type Digest [DigestBytes]byte

// DigestOf hashes one payload.
func DigestOf(payload []byte) Digest {
	sum := sha256.Sum256(payload)
	return Digest(sum[:DigestBytes])
}

// DigestOfContent returns a transaction's content digest: a hash of its participants and payload digests,
// independent of branch order. Names are length-prefixed, so the encoding is unambiguous (P16).
func DigestOfContent(branches int, branch func(i int) (participant string, payload Digest)) Digest {
	type item struct {
		name    string
		payload Digest
	}
	items := make([]item, 0, 8) // avoids a heap allocation for most transactions
	for i := range branches {
		name, payload := branch(i)
		items = append(items, item{name, payload})
	}
	slices.SortFunc(items, func(a, b item) int {
		return cmp.Or(strings.Compare(a.name, b.name), bytes.Compare(a.payload[:], b.payload[:]))
	})
	text := make([]byte, 0, 512)
	for _, b := range items {
		text = binary.BigEndian.AppendUint32(text, uint32(len(b.name)))
		text = append(append(text, b.name...), b.payload[:]...)
	}
	return DigestOf(text)
}

// DigestFrom converts b to a Digest and reports whether its length is correct.
func DigestFrom(b []byte) (Digest, bool) {
	if len(b) != DigestBytes {
		return Digest{}, false
	}
	return Digest(b), true
}

// FieldError reports a field that violates a limit. Limit and Got are noun phrases, which form a message such as
// "id: expected 1 to 48 bytes, got 50 bytes".
type FieldError struct {
	Field string
	Limit string
	Got   string
}

func (e *FieldError) Error() string {
	return fmt.Sprintf("%s: expected %s, got %s", e.Field, e.Limit, e.Got)
}

// CheckID checks a transaction id: 1 to 48 bytes of [A-Za-z0-9._-], not only dots.
func CheckID(field, id string) error {
	const limit = "1 to 48 bytes of [A-Za-z0-9._-], not only dots"
	if err := checkName(field, id, limit, MaxIDBytes, isIDByte); err != nil {
		return err
	}
	if strings.Trim(id, ".") == "" {
		return &FieldError{field, limit, "only dots"}
	}
	return nil
}

// CheckNodeID checks a node's id: 1 to 64 bytes of [A-Za-z0-9._-].
func CheckNodeID(field, id string) error {
	return checkName(field, id, "an id of 1 to 64 bytes of [A-Za-z0-9._-]", maxNodeIDBytes, isIDByte)
}

// CheckParticipant checks a participant's name: 1 to 64 bytes of [a-z0-9-].
func CheckParticipant(field, name string) error {
	return checkName(field, name, "1 to 64 bytes of [a-z0-9-]", maxParticipantBytes, func(c byte) bool {
		return isIDByte(c) && c != '.' && c != '_' && (c < 'A' || c > 'Z')
	})
}

func isIDByte(c byte) bool {
	return c >= 'A' && c <= 'Z' || c >= 'a' && c <= 'z' || c >= '0' && c <= '9' || c == '.' || c == '_' || c == '-'
}

func checkName(field, name, limit string, maxBytes int, allowed func(byte) bool) error {
	if name == "" || len(name) > maxBytes {
		return &FieldError{field, limit, fmt.Sprintf("%d bytes", len(name))}
	}
	for i := range len(name) {
		if !allowed(name[i]) {
			return &FieldError{field, limit, fmt.Sprintf("byte %q at %d", name[i], i)}
		}
	}
	return nil
}
