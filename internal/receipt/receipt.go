// Package receipt parses the names of application branches, which applications prepare on their own connections.
//
// The database's routines create the names; see docs/design/libraries/wire.md, and rule A1 of docs/design/interactive-protocol.md.
package receipt

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
)

const (
	// MaxTimeout is the longest time that a branch waits for its Submit.
	MaxTimeout = time.Minute
	// DebugTimeout takes its place in a database of 'concordat dev --debug'. The database's routines enforce the difference.
	DebugTimeout = 15 * time.Minute
)

// Owner is the part of a branch's name that its agent chooses. Its text has at most 45 bytes while the epoch is
// below 36⁵.
type Owner struct {
	Cluster     string // Digest of the cluster id
	Participant string // Digest of the participant's name
	Generation  uint32
	Epoch       uint32 // increases when the data get another instance or incarnation (A7)
}

// Digest returns the 10 characters that stand for a cluster id or a participant's name in an Owner.
func Digest(text string) string {
	sum := sha256.Sum256([]byte(text))
	return base64.RawURLEncoding.EncodeToString(sum[:])[:10]
}

// RunHash returns the first 64 bits of the SHA-256 of ID:RUN.
func RunHash(run string) uint64 {
	sum := sha256.Sum256([]byte(run))
	return binary.BigEndian.Uint64(sum[:])
}

// RunKey returns the first 48 bits of RunHash, by which the agents and the leader know a run that waits or blocks others.
func RunKey(run string) uint64 { return RunHash(run) >> 16 }

// RunTag returns the first 16 bits of RunHash. It is all that every database can show about the run of a branch that
// is not prepared yet.
func RunTag(run string) uint32 { return TagOf(RunHash(run)) }

// TagOf returns the RunTag that belongs to a RunHash.
func TagOf(hash uint64) uint32 { return uint32(hash >> 48) }

// String returns concordat.CLUSTER.PARTICIPANT.GENERATION.EPOCH, with the numbers in base 36.
func (o Owner) String() string {
	return "concordat." + o.Cluster + "." + o.Participant + "." + strconv.FormatUint(uint64(o.Generation), 36) + "." + strconv.FormatUint(uint64(o.Epoch), 36)
}

// Branch is the parsed name of an application branch.
type Branch struct {
	Name    string // ID:RUN:OWNER:TIMEOUT:NONCE; at most 129 bytes, all of them safe in a SQL literal
	ID, Run string
	Owner
	Timeout time.Duration // 1 ms to DebugTimeout; the name has it in milliseconds
}

// String returns the name.
func (b Branch) String() string { return b.Name }

// XID returns the two parts of the branch's name in XA. Each has at most 64 bytes.
func (b Branch) XID() (gtrid, bqual string) {
	at := len(b.ID) + 1 + len(b.Run)
	return b.Name[:at], b.Name[at+1:]
}

var (
	runForm       = regexp.MustCompile(`^[A-Za-z0-9]{8,15}$`)
	qualifierForm = regexp.MustCompile(`^concordat\.([\w-]{10})\.([\w-]{10})\.([0-9a-z]{1,7})\.([0-9a-z]{1,5}):([0-9]{1,6}):[0-9a-f]{12}$`)
)

// CheckRun returns INVALID_ARGUMENT unless run is 8 to 15 letters and digits.
func CheckRun(field, run string) error {
	if !runForm.MatchString(run) {
		return rpc.FieldErrorf(field, "8 to 15 characters of [A-Za-z0-9]", "%q", fsm.Truncate(run, 32))
	}
	return nil
}

// ParseBranch parses a name. ok is false for any other text, such as the name of a foreign prepared transaction.
func ParseBranch(name string) (_ Branch, ok bool) {
	parts := strings.SplitN(name, ":", 3)
	if len(parts) != 3 || fsm.CheckID("", parts[0]) != nil || !runForm.MatchString(parts[1]) {
		return Branch{}, false
	}
	m := qualifierForm.FindStringSubmatch(parts[2])
	if m == nil {
		return Branch{}, false
	}
	generation, err := strconv.ParseUint(m[3], 36, 32)
	epoch, _ := strconv.ParseUint(m[4], 36, 32) // five digits fit
	ms, _ := strconv.Atoi(m[5])
	return Branch{
		Name: name, ID: parts[0], Run: parts[1], Timeout: min(time.Duration(max(ms, 1))*time.Millisecond, DebugTimeout),
		Owner: Owner{Cluster: m[1], Participant: m[2], Generation: uint32(generation), Epoch: uint32(epoch)},
	}, err == nil
}

// Parse parses a receipt, PARTICIPANT=BRANCH. It returns INVALID_ARGUMENT for field if the receipt is malformed, or if
// the branch belongs to another participant.
func Parse(field, receipt string) (participant string, _ Branch, _ error) {
	participant, name, _ := strings.Cut(receipt, "=")
	b, ok := ParseBranch(name)
	switch {
	case !ok || fsm.CheckParticipant(field, participant) != nil:
		return "", Branch{}, rpc.FieldErrorf(field, "one receipt as the database returned it, PARTICIPANT=ID:RUN:QUALIFIER", "%q", fsm.Truncate(receipt, 200))
	case b.Participant != Digest(participant):
		return "", Branch{}, rpc.FieldErrorf(field, fmt.Sprintf("a branch of participant %s", participant), "one of another participant")
	}
	return participant, b, nil
}
