package fsm

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"maps"
	"slices"

	"github.com/concordat-tx/concordat/fsm/codec"
)

// A snapshot is snapshotMagic and one byte with the cluster version, followed by frames. A frame has a 4-byte
// length, a 4-byte CRC-32C and a part of codeState's output. An empty frame marks the end. Equal states have
// equal snapshots.
const snapshotMagic = "CCDSNAP"

const (
	// frameBytes is the size after which a frame ends at the next list element.
	frameBytes = 64 << 10
	// maxFrame is well above frameBytes plus the largest transaction.
	maxFrame = 4 << 20
)

// Snapshot is an immutable copy of a Machine's state. It may be read concurrently with Apply.
type Snapshot struct{ state }

// Snapshot returns a copy of the state. It shares immutable records and blocks with m, so it is fast even with
// many finished transactions.
func (m *Machine) Snapshot() *Snapshot {
	s := m.state
	s.nodes, s.participants, s.txns = maps.Clone(m.nodes), maps.Clone(m.participants), maps.Clone(m.txns)
	s.finished = m.finished.clone()
	s.attempts, s.audit = m.attempts.clone(), slices.Clone(m.audit)
	return &Snapshot{s}
}

// Index returns the index of the last entry in the snapshot.
func (s *Snapshot) Index() uint64 { return s.index }

// Hash returns the snapshot's index and the hex SHA-256 of its encoding.
func (s *Snapshot) Hash() (index uint64, hash string) {
	h := sha256.New()
	_, _ = s.WriteTo(h) // a hash.Hash never fails
	return s.Index(), hex.EncodeToString(h.Sum(nil))
}

func codeState(c *codec.Coder, s *state) {
	codec.Text(c, &s.clusterID)
	codec.Number(c, &s.generation)
	codec.Number(c, &s.index)
	codec.Number(c, &s.term)
	codec.Text(c, &s.leaderID)
	codec.Number(c, &s.forgottenFinish)
	c.Bool(&s.idsLost)
	codeMap(c, &s.nodes, func(n *NodeAddress) string { return n.ID }, codeNode)
	codeMap(c, &s.participants, func(p *Participant) string { return p.Name }, codeParticipant)
	pointerTo(codePolicy)(c, &s.policy)
	codec.List(c, &s.audit, pointerTo(codeAuditRecord))
	codec.List(c, &s.attempts.terms, codeAttempts)
	codeMap(c, &s.txns, func(t *Txn) string { return t.ID }, codeTxn)
	codec.Number(c, &s.finished.forgottenRecord)
	codec.List(c, &s.finished.submitters, codeSubmitter)
	codeQueue(c, &s.finished.records, codeRecord)
}

func codeNode(c *codec.Coder, n *NodeAddress) { codeTexts(c, &n.ID, &n.RPCAddress, &n.HTTPAddress) }

func codeParticipant(c *codec.Coder, p *Participant) {
	codec.Text(c, &p.Name)
	codec.List(c, &p.Endpoints, codec.Text[string])
	codeTexts(c, &p.Kind, &p.Incarnation, &p.PendingIncarnation)
	codec.Number(c, &p.State)
	c.Bool(&p.Stopped)
	codec.Text(c, &p.Claim)
	codec.Optional(c, &p.Quarantine, func(c *codec.Coder, q *Quarantine) {
		codec.Text(c, &q.Claim)
		CodeAttempt(c, &q.Since)
	})
}

func codeAttempts(c *codec.Coder, t *termAttempts) {
	codec.Number(c, &t.generation)
	codec.Number(c, &t.term)
	codec.List(c, &t.begun, func(c *codec.Coder, s *interval) {
		codec.Number(c, &s.first)
		codec.Number(c, &s.last)
	})
}

func codeSubmitter(c *codec.Coder, o *submitterOutcomes) {
	codec.Text(c, &o.submitter)
	codeQueue(c, &o.queue, codeOutcome)
}

func codeOutcome(c *codec.Coder, o *outcome) {
	c.Raw(o.id[:])
	c.Raw(o.content[:])
	codec.Number(c, &o.outcomeBits)
	c.Raw(o.finish[:])
}

func codeRecord(c *codec.Coder, r *record) {
	codec.Number(c, &r.position)
	codec.Text(c, &r.encoded)
	codeOutcome(c, &r.outcome)
}

// WriteTo streams the snapshot.
func (s *Snapshot) WriteTo(w io.Writer) (int64, error) {
	n, err := w.Write(append([]byte(snapshotMagic), byte(s.version)))
	written := int64(n)
	c := &codec.Coder{Err: err}
	flush := func() {
		var head [8]byte
		binary.BigEndian.PutUint32(head[:], uint32(len(c.Buf)))
		binary.BigEndian.PutUint32(head[4:], crc32.Checksum(c.Buf, castagnoli))
		for _, part := range [][]byte{head[:], c.Buf} {
			if c.Err == nil {
				n, c.Err = w.Write(part)
				written += int64(n)
			}
		}
		c.Buf = c.Buf[:0]
	}
	c.BetweenElements = func() {
		if len(c.Buf) >= frameBytes {
			flush()
		}
	}
	codeState(c, &s.state)
	flush()
	flush() // the empty end frame
	return written, c.Err
}

// Restore returns a new Machine with the state of a snapshot. It returns ErrCorrupt if the snapshot is damaged.
func Restore(r io.Reader) (*Machine, error) {
	r = bufio.NewReaderSize(r, frameBytes)
	header := make([]byte, len(snapshotMagic)+1)
	if err := readFull(r, header); err != nil {
		return nil, err
	}
	if !bytes.HasPrefix(header, []byte(snapshotMagic)) {
		return nil, fmt.Errorf("not a snapshot of this program: %w", ErrCorrupt)
	}
	s := state{version: uint32(header[len(snapshotMagic)])}
	if err := checkVersion(s.version); err != nil {
		return nil, err
	}
	c := &codec.Coder{Reading: true}
	var frame []byte
	c.BetweenElements = func() {
		if len(c.Buf) == 0 && c.Err == nil {
			frame, c.Err = readFrame(r, frame)
			c.Buf = frame
		}
	}
	c.BetweenElements()
	codeState(c, &s)
	if c.BetweenElements(); c.Err == nil && len(frame) > 0 {
		c.Corrupt("trailing bytes")
	}
	if c.Err != nil {
		return nil, fmt.Errorf("snapshot: %w", c.Err)
	}
	return newMachine(s), nil
}

// readFrame reads and verifies the next frame, reusing the given buffer.
func readFrame(r io.Reader, frame []byte) ([]byte, error) {
	var head [8]byte
	if err := readFull(r, head[:]); err != nil {
		return nil, err
	}
	size := binary.BigEndian.Uint32(head[:])
	if size > maxFrame {
		return nil, fmt.Errorf("frame length %d: %w", size, ErrCorrupt)
	}
	frame = slices.Grow(frame[:0], int(size))[:size]
	if err := readFull(r, frame); err != nil {
		return nil, err
	}
	if got, want := crc32.Checksum(frame, castagnoli), binary.BigEndian.Uint32(head[4:]); got != want {
		return nil, fmt.Errorf("CRC-32C is %08x, should be %08x: %w", got, want, ErrCorrupt)
	}
	return frame, nil
}

// readFull is io.ReadFull, but reports an early end as ErrCorrupt.
func readFull(r io.Reader, b []byte) error {
	_, err := io.ReadFull(r, b)
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("truncated: %w", ErrCorrupt)
	}
	return err
}
