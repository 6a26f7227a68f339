package sqlbranch

import (
	"encoding/binary"
	"errors"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/participant/internal/journalpb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
)

// errFormat is returned for a journal row that cannot be decoded.
var errFormat = errors.New("cannot decode the journal row (written by a newer version or edited manually?)")

const attemptBytes = 20

// EncodeAttempt returns 20 bytes that sort in attempt order.
func EncodeAttempt(a rpc.Attempt) []byte {
	b := binary.BigEndian.AppendUint32(make([]byte, 0, attemptBytes), a.Generation)
	b = binary.BigEndian.AppendUint64(b, a.Term)
	return binary.BigEndian.AppendUint64(b, a.Sequence)
}

// DecodeAttempt reverses EncodeAttempt. Empty input yields the zero attempt.
func DecodeAttempt(b []byte) (rpc.Attempt, error) {
	switch len(b) {
	case 0:
		return rpc.Attempt{}, nil
	case attemptBytes:
		return rpc.Attempt{Generation: binary.BigEndian.Uint32(b), Term: binary.BigEndian.Uint64(b[4:]), Sequence: binary.BigEndian.Uint64(b[12:])}, nil
	}
	return rpc.Attempt{}, errFormat
}

// EncodeEntry returns the body of an entry row. It omits e.Held.
func EncodeEntry(e resource.JournalEntry) []byte {
	e.Held = nil
	return encodeRow(journalpb.NewEntry(e))
}

// decodeEntry reverses EncodeEntry. An empty body yields the zero entry.
func decodeEntry(id string, body []byte) (resource.JournalEntry, error) {
	p := new(journalpb.Entry)
	if !decodeRow(body, p) || p.GetHeld() != nil {
		return resource.JournalEntry{}, errFormat
	}
	return p.Decode(id), nil
}

// Encode returns the body of the overlay row. Equal overlays have equal bodies.
func (o Overlay) Encode() []byte {
	return encodeRow(&journalpb.Overlay{
		Branch: journalpb.NewRef(o.Branch), Attempt: journalpb.NewAttempt(o.Attempt), RollbackStarted: o.RollbackStarted,
		Refused: journalpb.NewRefs(o.Refused), Forgotten: journalpb.NewRefs(o.Forgotten), Floor: journalpb.NewAttempt(o.Floor),
	})
}

// decodeOverlay reverses Encode. An empty body yields nil.
func decodeOverlay(id string, body []byte) (*Overlay, error) {
	if len(body) == 0 {
		return nil, nil
	}
	p := new(journalpb.Overlay)
	if !decodeRow(body, p) {
		return nil, errFormat
	}
	return &Overlay{
		Branch: p.GetBranch().Decode(id), Attempt: p.GetAttempt().Decode(), RollbackStarted: p.GetRollbackStarted(),
		Refused: journalpb.DecodeRefs(id, p.GetRefused()), Forgotten: journalpb.DecodeRefs(id, p.GetForgotten()), Floor: p.GetFloor().Decode(),
	}, nil
}

func encodeRow(m proto.Message) []byte {
	body, _ := proto.Marshal(m) // it fails only for invalid strings, and these messages have none
	return body
}

// decodeRow also rejects a field that this version does not know, because writing the row back would drop it.
func decodeRow(body []byte, m proto.Message) bool {
	return proto.Unmarshal(body, m) == nil && len(m.ProtoReflect().GetUnknown()) == 0
}
