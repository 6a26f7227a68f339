package sqlbranch

import (
	"bytes"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"slices"
	"strconv"
	"strings"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Owner identifies a participant of a cluster. A participant settles only its own branches.
type Owner struct {
	Cluster     string
	Participant string
	Database    string // only for XIDs, because XA RECOVER covers the whole server
}

// The owners of a prepared transaction, as returned by ParseGID and ParseXID.
const (
	Ours             = pb.PreparedTransaction_OURS
	OtherParticipant = pb.PreparedTransaction_OTHER_PARTICIPANT // of this cluster
	OtherCluster     = pb.PreparedTransaction_OTHER_CLUSTER
	Foreign          = pb.PreparedTransaction_FOREIGN // not a valid Concordat name
)

const (
	gidMagic  = "concordat"
	xidMagic  = "cncd"
	gidFields = 6
	tagBytes  = 9 // of the cluster's hash; 12 characters
	base36    = 36

	participantTagBytes = 12 // of the participant's hash in an XID; 16 characters
)

// BqualBytes is the length of the second part of an XID.
const BqualBytes = 64

var text64 = base64.RawURLEncoding.Strict()

// hash stands in for a cluster id or a participant's name, which may be too long for the name of a branch.
func hash(kind, name string) []byte {
	sum := sha256.Sum256([]byte(kind + "\x00" + name))
	return sum[:]
}

func (o Owner) tag() string { return text64.EncodeToString(hash("cluster", o.Cluster)[:tagBytes]) }

// GID returns the branch's name in PostgreSQL: at most 195 bytes (199 are allowed) of [A-Za-z0-9._:-].
//
//	concordat:CLUSTER:PARTICIPANT:GENERATION.TERM.SEQUENCE:DIGEST:ID
func (o Owner) GID(ref resource.Ref) string {
	return o.GIDPrefix() + formatAttempt(ref.Attempt) + ":" + text64.EncodeToString(ref.Digest[:]) + ":" + ref.ID
}

// GIDPrefix returns the prefix that identifies the owner's GIDs.
func (o Owner) GIDPrefix() string { return gidMagic + ":" + o.tag() + ":" + o.Participant + ":" }

// ParseGID returns the owner of gid and, if that is Ours, the branch. A non-canonical name is Foreign.
func (o Owner) ParseGID(gid string) (resource.Ref, pb.PreparedTransaction_Owner) {
	fields := strings.Split(gid, ":")
	if len(fields) != gidFields || fields[0] != gidMagic || fsm.CheckParticipant("", fields[2]) != nil || fsm.CheckID("", fields[5]) != nil {
		return resource.Ref{}, Foreign
	}
	attempt, ok := parseAttempt(fields[3])
	digest, err := text64.DecodeString(fields[4])
	if !ok || err != nil || len(digest) != fsm.DigestBytes || len(fields[1]) != text64.EncodedLen(tagBytes) {
		return resource.Ref{}, Foreign
	}
	ref := resource.Ref{ID: fields[5], Attempt: attempt, Digest: rpc.Digest(digest)}
	switch {
	case fields[1] != o.tag():
		return resource.Ref{}, OtherCluster
	case fields[2] != o.Participant:
		return resource.Ref{}, OtherParticipant
	case o.GID(ref) != gid:
		return resource.Ref{}, Foreign
	}
	return ref, Ours
}

// Whose returns the owner of an application branch.
func (o Owner) Whose(b receipt.Branch) pb.PreparedTransaction_Owner {
	switch {
	case b.Cluster != receipt.Digest(o.Cluster):
		return OtherCluster
	case b.Participant != receipt.Digest(o.Participant):
		return OtherParticipant
	}
	return Ours
}

// XID returns the branch's XA name. Each part has at most the 64 bytes that XA allows:
//
//	gtrid: the id (up to 48), the hash of participant and database (16)
//	bqual: "cncd", the hash of the cluster (12), digest and attempt (48)
//
// Binary values are in base64, because an XID must not contain a zero byte. The crash recovery of MySQL 8.0.31 (not
// of 8.4) compares XIDs only up to the first one, and gives a prepared branch the outcome of another that begins alike.
func (o Owner) XID(ref resource.Ref) (gtrid, bqual []byte) {
	digestAndAttempt := slices.Concat(ref.Digest[:], EncodeAttempt(ref.Attempt))
	return []byte(ref.ID + o.participantTag()), []byte(o.bqualPrefix() + text64.EncodeToString(digestAndAttempt))
}

// bqualPrefix returns the prefix that identifies the branch qualifiers of the owner's cluster.
func (o Owner) bqualPrefix() string { return xidMagic + o.tag() }

func (o Owner) participantTag() string {
	return text64.EncodeToString(hash("participant", o.Participant+"@"+o.Database)[:participantTagBytes])
}

// ParseXID returns the owner of an XA name and, if that is Ours, the branch.
func (o Owner) ParseXID(gtrid, bqual []byte) (resource.Ref, pb.PreparedTransaction_Owner) {
	idBytes := len(gtrid) - text64.EncodedLen(participantTagBytes)
	if idBytes < 1 || len(bqual) != BqualBytes || !bytes.HasPrefix(bqual, []byte(xidMagic)) {
		return resource.Ref{}, Foreign
	}

	id := string(gtrid[:idBytes])
	prefix := o.bqualPrefix()
	digestAndAttempt, err := text64.DecodeString(string(bqual[len(prefix):]))
	switch {
	case err != nil || len(digestAndAttempt) != fsm.DigestBytes+attemptBytes || fsm.CheckID("", id) != nil:
		return resource.Ref{}, Foreign
	case string(bqual[:len(prefix)]) != prefix:
		return resource.Ref{}, OtherCluster
	case string(gtrid[idBytes:]) != o.participantTag():
		return resource.Ref{}, OtherParticipant
	}

	attempt, _ := DecodeAttempt(digestAndAttempt[fsm.DigestBytes:]) // the length was checked
	return resource.Ref{ID: id, Digest: rpc.Digest(digestAndAttempt[:fsm.DigestBytes]), Attempt: attempt}, Ours
}

// LockKey returns the participant's advisory lock key for a transaction id.
func (o Owner) LockKey(id string) int64 {
	return int64(binary.BigEndian.Uint64(hash(gidMagic, o.Participant+"\x00"+id)))
}

// SessionName returns the name (at most 63 bytes) by which other endpoints find the session executing ref.
func (o Owner) SessionName(ref resource.Ref) string {
	sum := sha256.Sum256([]byte(o.GIDPrefix() + ref.ID))
	return gidMagic + ":" + formatAttempt(ref.Attempt) + ":" + text64.EncodeToString(sum[:tagBytes])
}

func formatAttempt(a rpc.Attempt) string {
	f := func(n uint64) string { return strconv.FormatUint(n, base36) }
	return f(uint64(a.Generation)) + "." + f(a.Term) + "." + f(a.Sequence)
}

// parseAttempt accepts only what formatAttempt writes.
func parseAttempt(s string) (rpc.Attempt, bool) {
	parts := strings.Split(s, ".")
	if len(parts) != 3 {
		return rpc.Attempt{}, false
	}
	generation, err1 := strconv.ParseUint(parts[0], base36, 32)
	term, err2 := strconv.ParseUint(parts[1], base36, 64)
	sequence, err3 := strconv.ParseUint(parts[2], base36, 64)
	a := rpc.Attempt{Generation: uint32(generation), Term: term, Sequence: sequence}
	return a, err1 == nil && err2 == nil && err3 == nil && formatAttempt(a) == s
}
