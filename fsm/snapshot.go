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

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// A snapshot is snapshotMagic and one byte with the cluster version, followed by frames. A frame has a 4-byte
// length, a 4-byte checksum and an fsmpb.Item. An empty frame marks the end. Equal states have
// equal snapshots.
const snapshotMagic = "CCDSNAP"

const (
	frameHeader = 4 + 4
	// maxFrame is well above the largest item, which is a transaction, the policy or a block of outcomes.
	maxFrame = 4 << 20
)

// ErrCorrupt is wrapped by errors about damaged data.
var ErrCorrupt = errors.New("corrupt")

// Snapshot is an immutable copy of a Machine's state. It may be read concurrently with Apply.
type Snapshot struct{ state }

// Snapshot returns a copy of the state. It shares immutable records and blocks with m, so it is fast even with
// many finished transactions.
func (m *Machine) Snapshot() *Snapshot {
	s := m.state
	s.nodes = maps.Clone(m.nodes)
	s.participants = maps.Clone(m.participants)
	s.txns = maps.Clone(m.txns)
	s.finished = m.finished.clone()
	s.kept = m.kept.clone()
	s.lossMarks = maps.Clone(m.lossMarks)
	s.attempts = slices.Clone(m.attempts)
	s.audit = slices.Clone(m.audit)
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

// WriteTo streams the snapshot.
func (s *Snapshot) WriteTo(w io.Writer) (written int64, err error) {
	buffered := bufio.NewWriterSize(w, 64<<10)
	write := func(b []byte) {
		n, _ := buffered.Write(b) // Flush returns the error
		written += int64(n)
	}
	write(append([]byte(snapshotMagic), byte(s.version)))
	frame := make([]byte, frameHeader)
	writeItem := func(item *fsmpb.Item) {
		frame, err = proto.MarshalOptions{}.MarshalAppend(frame[:frameHeader], item)
		invariant(err == nil, "the state cannot be encoded") // its strings come from commands, so they are valid UTF-8
		binary.BigEndian.PutUint32(frame, uint32(len(frame)-frameHeader))
		binary.BigEndian.PutUint32(frame[4:], frameChecksum(frame[frameHeader:]))
		write(frame)
	}
	s.items(writeItem)
	writeItem(&fsmpb.Item{})
	err = buffered.Flush()
	return written - int64(buffered.Buffered()), err
}

// items passes the whole state to write, which must not retain its argument. Machine.restore is its inverse.
func (s *state) items(write func(*fsmpb.Item)) {
	header := &fsmpb.Header{
		ClusterId: s.clusterID, Generation: s.generation, Index: s.index, Term: s.term, LeaderId: s.leaderID,
		ForgottenFinish: s.forgottenFinish, ForgottenRecord: s.finished.forgottenRecord, IdsLost: s.idsLost,
		Policy: s.policy.proto(), Version: s.headerVersion(),
	}
	write(&fsmpb.Item{Kind: &fsmpb.Item_Header{Header: header}})
	for _, n := range sortedValues(s.nodes) {
		node := &fsmpb.NodeAddress{Id: n.ID, RpcAddress: n.RPCAddress, HttpAddress: n.HTTPAddress}
		write(&fsmpb.Item{Kind: &fsmpb.Item_Node{Node: node}})
	}
	for _, p := range sortedValues(s.participants) {
		write(&fsmpb.Item{Kind: &fsmpb.Item_Participant{Participant: p.proto()}})
	}
	for _, r := range s.audit {
		write(&fsmpb.Item{Kind: &fsmpb.Item_Audit{Audit: r.proto()}})
	}
	for _, i := range s.attempts {
		write(&fsmpb.Item{Kind: &fsmpb.Item_Attempts{Attempts: &fsmpb.Attempts{First: i.first.proto(), LastSequence: i.last}}})
	}
	for _, t := range sortedValues(s.txns) {
		write(&fsmpb.Item{Kind: &fsmpb.Item_Txn{Txn: []byte(encodeTxn(t))}})
	}
	for _, participant := range slices.Sorted(maps.Keys(s.kept)) {
		for _, c := range sortedValues(s.kept[participant]) {
			write(&fsmpb.Item{Kind: &fsmpb.Item_KeptCommit{KeptCommit: &fsmpb.KeptCommit{
				Participant: participant, Txn: []byte(encodeTxn(c.txn)), Dropped: c.dropped, LostBranches: c.lostBranches, LostIn: c.lostIn,
				Acknowledged: c.acknowledged,
			}}})
		}
	}
	for _, id := range slices.SortedFunc(maps.Keys(s.lossMarks), idHash.compare) {
		mark := s.lossMarks[id]
		write(&fsmpb.Item{Kind: &fsmpb.Item_LossMark{LossMark: &fsmpb.LossMark{IdHash: id[:], Branches: mark.branches, Heuristic: uint32(mark.heuristic)}}})
	}
	for _, o := range s.finished.submitters {
		block := &fsmpb.Outcomes{Submitter: o.submitter}
		for n := o.first; n < o.end; n++ {
			block.Outcomes = o.at(n).appendTo(block.Outcomes)
			if len(block.Outcomes) == blockLen*outcomeBytes || n == o.end-1 {
				write(&fsmpb.Item{Kind: &fsmpb.Item_Outcomes{Outcomes: block}})
				block.Outcomes = block.Outcomes[:0]
			}
		}
	}
	p := &fsmpb.Record{}
	item := &fsmpb.Item{Kind: &fsmpb.Item_Record{Record: p}}
	for n := s.finished.records.first; n < s.finished.records.end; n++ {
		r := s.finished.records.at(n)
		p.Position = r.position
		p.Txn = append(p.Txn[:0], r.encoded...)
		p.Outcome = r.appendTo(p.Outcome[:0])
		write(item)
	}
}

// headerVersion returns the value of Header.version.
func (s *state) headerVersion() uint32 {
	if s.version < versionLossMarks {
		return 0
	}
	return s.version
}

// restore adds one item to the state. It reports whether the item is well-formed.
func (m *Machine) restore(item *fsmpb.Item) bool {
	switch k := item.GetKind().(type) {
	case *fsmpb.Item_Header:
		h := k.Header
		m.clusterID = h.GetClusterId()
		m.generation = h.GetGeneration()
		m.index = h.GetIndex()
		m.term = h.GetTerm()
		m.leaderID = h.GetLeaderId()
		m.forgottenFinish = h.GetForgottenFinish()
		m.finished.forgottenRecord = h.GetForgottenRecord()
		m.idsLost = h.GetIdsLost()
		m.policy = policyFrom(h.GetPolicy())
		if h.GetVersion() != m.headerVersion() {
			return false
		}
	case *fsmpb.Item_Node:
		m.announce(k.Node)
	case *fsmpb.Item_Participant:
		m.participants[k.Participant.GetName()] = participantFrom(k.Participant)
	case *fsmpb.Item_Audit:
		m.audit = append(m.audit, auditRecordFrom(k.Audit))
	case *fsmpb.Item_Attempts:
		m.attempts = append(m.attempts, interval{attemptFrom(k.Attempts.GetFirst()), k.Attempts.GetLastSequence()})
	case *fsmpb.Item_Txn:
		t := new(fsmpb.Txn)
		if proto.Unmarshal(k.Txn, t) != nil {
			return false
		}
		m.store(nil, txnFrom(t))
	case *fsmpb.Item_KeptCommit:
		c := k.KeptCommit
		t := new(fsmpb.Txn)
		if proto.Unmarshal(c.GetTxn(), t) != nil {
			return false
		}
		m.kept.put(c.GetParticipant(), keptCommit{txnFrom(t), c.GetDropped(), c.GetLostBranches(), c.GetLostIn(), c.GetAcknowledged()})
	case *fsmpb.Item_LossMark:
		if len(k.LossMark.GetIdHash()) != len(idHash{}) {
			return false
		}
		m.lossMarks[idHash(k.LossMark.GetIdHash())] = lossMark{k.LossMark.GetBranches(), Heuristic(k.LossMark.GetHeuristic())}
	case *fsmpb.Item_Outcomes:
		if len(k.Outcomes.GetOutcomes())%outcomeBytes != 0 {
			return false
		}
		for b := range slices.Chunk(k.Outcomes.GetOutcomes(), outcomeBytes) {
			m.addOutcome(k.Outcomes.GetSubmitter(), outcomeFrom(b))
		}
	case *fsmpb.Item_Record:
		if len(k.Record.GetOutcome()) != outcomeBytes {
			return false
		}
		m.addRecord(record{k.Record.GetPosition(), string(k.Record.GetTxn()), outcomeFrom(k.Record.GetOutcome())})
	default:
		return false
	}
	return true
}

// Restore returns a new Machine with the state of a snapshot. It returns ErrCorrupt if the snapshot is damaged.
func Restore(r io.Reader) (*Machine, error) {
	r = bufio.NewReaderSize(r, 64<<10)
	header := make([]byte, len(snapshotMagic)+1)
	if err := readFull(r, header); err != nil {
		return nil, err
	}
	if !bytes.HasPrefix(header, []byte(snapshotMagic)) {
		return nil, fmt.Errorf("not a snapshot of this program: %w", ErrCorrupt)
	}
	m := New()
	m.version = uint32(header[len(snapshotMagic)])
	err := checkVersion(m.version)
	if err != nil {
		return nil, err
	}
	var frame []byte
	for item := new(fsmpb.Item); ; {
		switch frame, err = readFrame(r, frame); {
		case err != nil:
			return nil, fmt.Errorf("snapshot: %w", err)
		case len(frame) == 0:
			return m, nil
		case proto.Unmarshal(frame, item) != nil || !m.restore(item):
			return nil, fmt.Errorf("snapshot: malformed item: %w", ErrCorrupt)
		}
	}
}

// frameChecksum is the inverted CRC-32C. Otherwise zeroed bytes would pass for the empty frame.
func frameChecksum(item []byte) uint32 { return ^crc32.Checksum(item, castagnoli) }

// readFrame reads and verifies the next frame, reusing the given buffer.
func readFrame(r io.Reader, frame []byte) ([]byte, error) {
	var head [frameHeader]byte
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
	if got, want := frameChecksum(frame), binary.BigEndian.Uint32(head[4:]); got != want {
		return nil, fmt.Errorf("checksum is %08x, should be %08x: %w", got, want, ErrCorrupt)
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
