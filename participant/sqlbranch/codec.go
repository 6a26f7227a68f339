package sqlbranch

import (
	"encoding/binary"
	"errors"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc"
)

// formatVersion is the first byte of every encoded row.
const formatVersion = 1

// ErrFormat is returned for a journal row that cannot be decoded.
var ErrFormat = errors.New("cannot decode the journal row (written by a newer version or edited manually?)")

const refBytes = 20 + len(rpc.Digest{})

func appendAttempt(b []byte, a rpc.Attempt) []byte {
	b = binary.BigEndian.AppendUint32(b, a.Generation)
	b = binary.BigEndian.AppendUint64(b, a.Term)
	return binary.BigEndian.AppendUint64(b, a.Sequence)
}

func appendRefs(b []byte, refs []participant.Ref) []byte {
	b = binary.AppendUvarint(b, uint64(len(refs)))
	for _, r := range refs {
		b = appendRef(b, r)
	}
	return b
}

func appendRef(b []byte, r participant.Ref) []byte {
	return append(appendAttempt(b, r.Attempt), r.Digest[:]...)
}

// reader decodes one row. After the first error, bad is set and all reads return zero values.
type reader struct {
	id  string
	b   []byte
	bad bool
}

func newReader(id string, b []byte) *reader {
	r := &reader{id: id, b: b}
	if v := r.next(1); len(v) != 1 || v[0] != formatVersion {
		r.bad = true
	}
	return r
}

func (r *reader) next(n int) []byte {
	if r.bad || n > len(r.b) {
		r.bad, r.b = true, nil
		return nil
	}
	v := r.b[:n]
	r.b = r.b[n:]
	return v
}

func (r *reader) attempt() rpc.Attempt {
	v := r.next(20)
	if v == nil {
		return rpc.Attempt{}
	}
	return rpc.Attempt{
		Generation: binary.BigEndian.Uint32(v), Term: binary.BigEndian.Uint64(v[4:]), Sequence: binary.BigEndian.Uint64(v[12:]),
	}
}

// EncodeAttempt returns 20 bytes that sort in attempt order.
func EncodeAttempt(a rpc.Attempt) []byte { return appendAttempt(nil, a) }

// DecodeAttempt reverses EncodeAttempt. Empty input yields the zero attempt.
func DecodeAttempt(b []byte) (rpc.Attempt, error) {
	if len(b) == 0 {
		return rpc.Attempt{}, nil
	}
	r := &reader{b: b}
	return r.attempt(), r.end()
}

func (r *reader) ref() participant.Ref {
	ref := participant.Ref{ID: r.id, Attempt: r.attempt()}
	copy(ref.Digest[:], r.next(len(ref.Digest)))
	return ref
}

func (r *reader) refs() []participant.Ref {
	n, size := binary.Uvarint(r.b)
	if size <= 0 || n > uint64(len(r.b)/refBytes) || size != len(binary.AppendUvarint(nil, n)) {
		r.bad, r.b = true, nil
		return nil
	}
	r.next(size)
	var refs []participant.Ref
	for range n {
		refs = append(refs, r.ref())
	}
	return refs
}

func (r *reader) flag() bool {
	v := r.next(1)
	if len(v) == 1 && v[0] > 1 {
		r.bad = true
	}
	return len(v) == 1 && v[0] == 1
}

// end returns ErrFormat if a read failed or input remains.
func (r *reader) end() error {
	if r.bad || len(r.b) != 0 {
		return ErrFormat
	}
	return nil
}

// EncodeEntry returns the body of an entry row. It omits e.Held.
func EncodeEntry(e participant.JournalEntry) []byte {
	b := appendAttempt([]byte{formatVersion}, e.Max)
	return appendRefs(appendRefs(b, e.Committed), e.Refused)
}

// DecodeEntry reverses EncodeEntry. An empty body yields the zero entry.
func DecodeEntry(id string, body []byte) (participant.JournalEntry, error) {
	if len(body) == 0 {
		return participant.JournalEntry{}, nil
	}
	r := newReader(id, body)
	e := participant.JournalEntry{Max: r.attempt(), Committed: r.refs(), Refused: r.refs()}
	if err := r.end(); err != nil {
		return participant.JournalEntry{}, err
	}
	return e, nil
}
