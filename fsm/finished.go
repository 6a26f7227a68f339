package fsm

import (
	"crypto/sha256"
	"encoding/binary"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// finishedTxns holds the finished transactions that need no operator. Each has an outcome, which is enough to
// recognize a repeated id (P8). The newest are in records. When a record is dropped, its outcome moves to the queue
// of its submitter, so that one submitter's outcomes can be dropped without those of another (ADR 0051).
// There can be millions, so both forms are compact and cheap for the garbage collector.
type finishedTxns struct {
	records    queue[record]
	submitters []submitterOutcomes // sorted by submitter; none is empty
	// forgottenRecord is the highest position of a record that was dropped.
	forgottenRecord uint64
}

type submitterOutcomes struct {
	submitter string
	queue[outcome]
}

func (f finishedTxns) clone() finishedTxns {
	f.records = f.records.clone()
	f.submitters = slices.Clone(f.submitters)
	for i := range f.submitters {
		f.submitters[i].queue = f.submitters[i].clone()
	}
	return f
}

// largest returns the submitter with the most outcomes, or nil.
func (f *finishedTxns) largest() (largest *submitterOutcomes) {
	for i := range f.submitters {
		if o := &f.submitters[i]; largest == nil || o.len() > largest.len() {
			largest = o
		}
	}
	return largest
}

// record is a transaction encoded by encodeTxn.
type record struct {
	// position is the Finish index, raised if necessary so that positions never decrease. Only a transaction
	// that waited for an operator is inserted out of Finish order.
	position uint64
	encoded  string
	outcome
}

// outcome is the summary of a transaction that outlives its record.
type outcome struct {
	id      idHash
	content [7]byte // prefix of the content digest; zero if the id was refused
	// Bit 0 is set for COMMIT, bits 1 to 4 are the reason code, and bits 5 to 7 are the heuristic.
	outcomeBits byte
	finish      [6]byte // the Finish index, big-endian
}

const (
	outcomeBytes  = 24
	maxReasonKept = 15 // larger codes are kept as 0
)

// appendTo appends the snapshot encoding of o to b.
func (o *outcome) appendTo(b []byte) []byte {
	b = append(append(b, o.id[:]...), o.content[:]...)
	return append(append(b, o.outcomeBits), o.finish[:]...)
}

func outcomeFrom(b []byte) outcome {
	return outcome{id: idHash(b), content: [7]byte(b[10:]), outcomeBits: b[17], finish: [6]byte(b[18:])}
}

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
	copy(o.finish[:], binary.BigEndian.AppendUint64(make([]byte, 0, 8), t.FinishIndex)[2:])
	return o
}

func (o *outcome) committed() bool { return o.outcomeBits&1 != 0 }

func (o *outcome) finishIndex() uint64 {
	return binary.BigEndian.Uint64(append([]byte{0, 0}, o.finish[:]...))
}

func (o *outcome) txn(id string) *Txn {
	t := &Txn{ID: id, State: Committed, FinishIndex: o.finishIndex(), OutcomeOnly: true, digest: &Digest{}, heuristic: Heuristic(o.outcomeBits >> 5)}
	copy(t.digest[:], o.content[:])
	t.Refused = *t.digest == Digest{}
	if !o.committed() {
		t.State = Aborted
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

// outcomeIndex maps id hashes to their numbers in a queue, modulo 2^32. It uses the first 4 bytes of the hash as the key, and
// the whole hash if that prefix is already in use. To save memory, it does not record which queue holds the id.
type outcomeIndex struct {
	byPrefix map[uint32]uint32
	byHash   map[idHash]uint32
}

func (h idHash) prefix() uint32 { return binary.BigEndian.Uint32(h[:]) }

func (x *outcomeIndex) add(id idHash, number uint64) {
	if _, taken := x.byPrefix[id.prefix()]; taken {
		x.byHash[id] = uint32(number)
	} else {
		x.byPrefix[id.prefix()] = uint32(number)
	}
}

// remove removes an id that was added.
func (x *outcomeIndex) remove(id idHash) {
	if _, ok := x.byHash[id]; ok {
		delete(x.byHash, id)
	} else {
		delete(x.byPrefix, id.prefix())
	}
}

// find returns the number of an id. If the id is unknown, it may return the number of a different id.
func (x *outcomeIndex) find(id idHash) (number uint32, ok bool) {
	if number, ok = x.byHash[id]; !ok {
		number, ok = x.byPrefix[id.prefix()]
	}
	return number, ok
}

func (m *Machine) addFinished(t *Txn) {
	m.addRecord(record{position: max(t.FinishIndex, m.finished.lastPosition()), encoded: encodeTxn(t), outcome: newOutcome(t)})
}

func (m *Machine) addRecord(r record) {
	m.byID.add(r.id, m.finished.records.end)
	m.finished.records.add(r)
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
	if t := m.kept.dropped(id); t != nil {
		return t
	}
	return m.retained(id)
}

// retained is like TxnOrOutcome, but considers only m.finished.
func (m *Machine) retained(id string) *Txn {
	hash := hashID(id)
	number, ok := m.byID.find(hash)
	if !ok {
		return nil
	}
	if r := m.finished.records.find(number); r != nil && r.id == hash {
		return decodeTxn(r.encoded)
	}
	for i := range m.finished.submitters {
		if o := m.finished.submitters[i].find(number); o != nil && o.id == hash {
			return o.txn(id)
		}
	}
	return nil
}

// forgetBatch limits the records, and the outcomes, that one Forget drops, to a few milliseconds of work.
const forgetBatch = 4096

// NextForget returns the next command that enforces retention, or nil if there is nothing to drop. It drops
// transactions that finished at or before index upTo, and retains at most the given number of full records plus
// the given number of older outcomes. full reports that the batch is full, so another may be needed.
func (m *Machine) NextForget(upTo uint64, records, outcomes int) (c *fsmpb.Forget, full bool) {
	f := &m.finished
	old := 0
	for n := f.records.first; n < f.records.end && old < forgetBatch && f.records.at(n).finishIndex() <= upTo; n++ {
		old++
	}
	for _, o := range f.submitters {
		for n := o.first; n < o.end && old < forgetBatch && o.at(n).finishIndex() <= upTo; n++ {
			old++
		}
	}
	due := old + max(0, f.records.len()-records) + max(0, m.OutcomeCount()-outcomes)
	if due == 0 {
		return nil, false
	}
	return &fsmpb.Forget{Retention: &fsmpb.Retention{UpTo: upTo, Records: uint64(records), Outcomes: uint64(outcomes)}}, due >= forgetBatch
}

// applyForget drops the oldest records. It then drops the expired outcomes, followed by those of the submitter that has
// the most (P8). A submitter therefore loses an outcome early only if no other submitter has more.
func (m *Machine) applyForget(forget *fsmpb.Forget) {
	m.idsLost = m.idsLost && forget.GetLostIdsBefore() != m.generation
	f := &m.finished
	c := forget.GetRetention()
	if c == nil {
		return
	}
	hasDatabases := slices.ContainsFunc(m.Participants(), func(p *Participant) bool { return p.Database != nil })
	for n := 0; n < forgetBatch && f.records.len() > 0; n++ {
		if uint64(f.records.len()) <= c.GetRecords() && f.records.at(f.records.first).finishIndex() > c.GetUpTo() {
			break
		}
		m.dropRecord(hasDatabases)
	}
	batch := forgetBatch
	for i := range f.submitters {
		for o := &f.submitters[i]; batch > 0 && o.len() > 0 && o.at(o.first).finishIndex() <= c.GetUpTo(); batch-- {
			m.dropOutcome(o)
		}
	}
	for count := uint64(m.OutcomeCount()); batch > 0 && count > c.GetOutcomes(); batch, count = batch-1, count-1 {
		m.dropOutcome(f.largest())
	}
	f.submitters = slices.DeleteFunc(f.submitters, func(o submitterOutcomes) bool { return o.len() == 0 })
}

// dropRecord drops the oldest record and moves its outcome to the submitter's queue. Only databases need the full
// record of a commit, so it is not decoded unless hasDatabases is set.
func (m *Machine) dropRecord(hasDatabases bool) {
	f := &m.finished
	r := f.records.at(f.records.first)
	if hasDatabases && r.committed() {
		m.keepOrForget(decodeTxn(r.encoded))
	}
	m.byID.remove(r.id)
	_, _, submitter := decodeHead(r.encoded)
	m.addOutcome(submitter, r.outcome)
	f.forgottenRecord = r.position
	f.records.drop()
}

func (m *Machine) addOutcome(submitter string, o outcome) {
	f := &m.finished
	i, found := slices.BinarySearchFunc(f.submitters, submitter, func(o submitterOutcomes, submitter string) int { return strings.Compare(o.submitter, submitter) })
	if !found {
		f.submitters = slices.Insert(f.submitters, i, submitterOutcomes{submitter: submitter})
	}
	m.byID.add(o.id, f.submitters[i].end)
	f.submitters[i].add(o)
}

// dropOutcome drops the oldest outcome of a submitter.
func (m *Machine) dropOutcome(of *submitterOutcomes) {
	o := of.at(of.first)
	m.forgottenFinish = max(m.forgottenFinish, o.finishIndex())
	m.byID.remove(o.id)
	delete(m.lossMarks, o.id)
	of.drop()
}
