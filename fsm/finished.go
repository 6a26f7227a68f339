package fsm

import (
	"crypto/sha256"
	"encoding/binary"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// finishedTxns holds the finished transactions that need no operator, in insertion order. Each has an outcome,
// which is enough to recognize a repeated id (P8). The newest also have a full record with the same number.
// There can be millions, so both forms are compact and cheap for the garbage collector.
type finishedTxns struct {
	outcomes queue[outcome]
	records  queue[record]
	// forgottenRecord is the highest position of a record that was dropped.
	forgottenRecord uint64
}

// record is a transaction encoded by encodeTxn.
type record struct {
	// position is the Finish index, raised if necessary so that positions never decrease. Only a transaction
	// that waited for an operator is inserted out of Finish order.
	position uint64
	encoded  string
}

// outcome is the summary of a transaction that outlives its record.
type outcome struct {
	id      idHash
	content [7]byte // prefix of the content digest; zero if the id was refused
	// Bit 0 is set for COMMIT, bits 1 to 4 are the reason code, and bits 5 to 7 are the heuristic.
	outcomeBits byte
	finish      [6]byte // the Finish index, big-endian
}

const maxReasonKept = 15 // larger codes are kept as 0

// idHash is a prefix of an id's SHA-256. Among 3 million ids, the probability of a collision is below 10^-11. A
// client that constructs a collision (about 2^40 hashes) only confuses two of its own transactions.
type idHash [10]byte

func hashID(id string) idHash {
	sum := sha256.Sum256([]byte(id))
	return idHash(sum[:len(idHash{})])
}

func newOutcome(t *Txn) outcome {
	o := outcome{id: hashID(t.ID), outcomeBits: byte(t.Heuristic()) << 5}
	digest := t.Digest()
	copy(o.content[:], digest[:])
	if t.State == Committed {
		o.outcomeBits |= 1
	} else if t.Reason != nil && t.Reason.Code <= maxReasonKept {
		o.outcomeBits |= byte(t.Reason.Code) << 1
	}
	var finish [8]byte
	binary.BigEndian.PutUint64(finish[:], t.FinishIndex)
	copy(o.finish[:], finish[2:])
	return o
}

func (o *outcome) finishIndex() uint64 {
	return binary.BigEndian.Uint64(append([]byte{0, 0}, o.finish[:]...))
}

func (o *outcome) state() State {
	if o.outcomeBits&1 == 1 {
		return Committed
	}
	return Aborted
}

func (o *outcome) txn(id string) *Txn {
	t := &Txn{ID: id, State: o.state(), FinishIndex: o.finishIndex(), OutcomeOnly: true, digest: &Digest{}, heuristic: Heuristic(o.outcomeBits >> 5)}
	copy(t.digest[:], o.content[:])
	t.Refused = *t.digest == Digest{}
	if t.State == Aborted {
		t.Reason = &Reason{Code: ReasonCode(o.outcomeBits >> 1 & maxReasonKept)}
	}
	return t
}

// HasContent reports whether d matches t's content digest. A refused transaction matches any digest.
func (t *Txn) HasContent(d Digest) bool {
	if t.OutcomeOnly {
		clear(d[len(outcome{}.content):])
	}
	return t.Refused || t.Digest() == d
}

// outcomeIndex maps id hashes to outcome numbers modulo 2^32. It uses the first 4 bytes of the hash as the key,
// and the whole hash if that prefix is already in use.
type outcomeIndex struct {
	byPrefix map[uint32]uint32
	byHash   map[idHash]uint32
}

func newOutcomeIndex() outcomeIndex {
	return outcomeIndex{byPrefix: map[uint32]uint32{}, byHash: map[idHash]uint32{}}
}

func (h idHash) prefix() uint32 { return binary.BigEndian.Uint32(h[:]) }

func (x *outcomeIndex) add(id idHash, number uint64) {
	if _, taken := x.byPrefix[id.prefix()]; taken {
		x.byHash[id] = uint32(number)
	} else {
		x.byPrefix[id.prefix()] = uint32(number)
	}
}

func (x *outcomeIndex) remove(id idHash, number uint64) {
	if at, ok := x.byPrefix[id.prefix()]; ok && at == uint32(number) {
		delete(x.byPrefix, id.prefix())
	} else {
		delete(x.byHash, id)
	}
}

// findFinished returns the number of a finished transaction.
func (m *Machine) findFinished(id string) (number uint64, ok bool) {
	hash, first := hashID(id), m.finished.outcomes.first
	if at, ok := m.byID.byPrefix[hash.prefix()]; ok {
		number = first + uint64(at-uint32(first))
		if m.finished.outcomes.at(number).id == hash {
			return number, true
		}
	}
	at, ok := m.byID.byHash[hash]
	return first + uint64(at-uint32(first)), ok
}

func (m *Machine) addFinished(t *Txn) {
	f := &m.finished
	r := record{position: max(t.FinishIndex, f.lastPosition()), encoded: encodeTxn(t)}
	o := newOutcome(t)
	m.byID.add(o.id, f.outcomes.end)
	f.outcomes.add(o)
	f.records.add(r)
}

// lastPosition returns the position of the newest record, even if it was dropped.
func (f *finishedTxns) lastPosition() uint64 {
	if f.records.len() == 0 {
		return f.forgottenRecord
	}
	return f.records.at(f.records.end - 1).position
}

// TxnOrOutcome returns the record of an id, an OutcomeOnly Txn if only the outcome is retained, or nil.
func (m *Machine) TxnOrOutcome(id string) *Txn {
	if t := m.txns[id]; t != nil {
		return t
	}
	n, ok := m.findFinished(id)
	switch {
	case !ok:
		return nil
	case n < m.finished.records.first:
		return m.finished.outcomes.at(n).txn(id)
	}
	return decodeTxn(m.finished.records.at(n).encoded)
}

// forgetBatch limits the transactions that one Forget drops, to a few milliseconds of work.
const forgetBatch = 4096

// NextForget returns the next command that enforces retention, or nil if there is nothing to drop. It drops
// transactions that finished at or before index upTo, and retains at most the given number of full records plus
// the given number of older outcomes. full reports that the batch is full, so another may be needed.
func (m *Machine) NextForget(upTo uint64, records, outcomes int) (c *fsmpb.Forget, full bool) {
	f := &m.finished
	c = &fsmpb.Forget{OutcomesBefore: f.outcomes.first, RecordsBefore: f.records.first}
	for n := 0; c.OutcomesBefore < f.outcomes.end && n < forgetBatch; n++ {
		kept := int(f.outcomes.end - c.OutcomesBefore)
		if f.outcomes.at(c.OutcomesBefore).finishIndex() > upTo && kept <= records+outcomes {
			break
		}
		c.OutcomesBefore++
	}
	if excess := f.records.len() - records; excess > 0 {
		c.RecordsBefore += uint64(min(excess, forgetBatch))
	}
	dropped := max(c.OutcomesBefore-f.outcomes.first, c.RecordsBefore-f.records.first)
	if dropped == 0 {
		return nil, false
	}
	return c, dropped == forgetBatch
}

// applyForget drops the oldest records and outcomes (P8). Dropping an outcome also drops its record.
func (m *Machine) applyForget(c *fsmpb.Forget) {
	m.idsLost = m.idsLost && c.GetLostIdsBefore() != m.generation
	f := &m.finished
	for f.records.len() > 0 && f.records.first < max(c.GetRecordsBefore(), c.GetOutcomesBefore()) {
		f.forgottenRecord = f.records.at(f.records.first).position
		f.records.drop()
	}
	for f.outcomes.len() > 0 && f.outcomes.first < c.GetOutcomesBefore() {
		o := f.outcomes.at(f.outcomes.first)
		m.forgottenFinish = max(m.forgottenFinish, o.finishIndex())
		m.byID.remove(o.id, f.outcomes.first)
		f.outcomes.drop()
	}
}
