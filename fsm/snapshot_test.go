package fsm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"reflect"
	"testing"
	"testing/iotest"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// full returns a fixture with records of every state and kind.
func full(t testing.TB) *fixture {
	t.Helper()
	f := newFixture(t)
	f.advance("gone", Committed)
	f.accept(forgetAll())
	for _, s := range []State{Preparing, Committing, Aborting, Committed, Aborted} {
		f.advance("x-"+s.String(), s)
	}
	f.accept(refuse("x-refused"))
	a := f.begin("x-results", "a", "b", "c")
	c := commit("x-results", a, VotePrepared, VoteReadOnly, VotePrepared)
	c.GetDecide().Votes[0].Result = []byte("seat 12A")
	c.GetDecide().Votes[2].Truncated = true
	f.accept(c)
	f.accept(giveUp("x-results", a, "c"))
	f.accept(finish("x-hazard", f.advance("x-hazard", Committing), HeuristicHazard, SettledDone))
	f.accept(forget(0, 2, 1))
	f.accept(beginRun("x-run", "r", f.attempt(), f.index, "a=1", "a=2"))
	f.accept(refuseRun("x-run", "other"))
	f.accept(remove("b")) // drains
	f.apply(registerWith("c", incarnation("c-2")))
	f.accept(samplePolicy(f.m.Policy()).Command())
	f.accept(audit("node/n1", "a", "OK"))
	f.addDatabase()
	f.commitAtBank("x-lost")
	f.failOver(0, "x-lost")
	f.accept(recordDisagreement("bank", f.epoch(), "right:1"))
	f.attempt() // a gap in the begun attempts
	f.term = 2
	f.sequence = 0
	f.accept(establish("n2"))
	f.begin("y", "a")
	return f
}

func TestSnapshotFormatIsGolden(t *testing.T) {
	golden(t, "snapshot.golden", snapshotBytes(t, full(t).m.Snapshot()))
}

func TestSnapshotRoundTrip(t *testing.T) {
	for name, m := range map[string]*Machine{"empty": New(), "full": full(t).m} {
		t.Run(name, func(t *testing.T) {
			b := snapshotBytes(t, m.Snapshot())
			// Restore must handle short reads.
			restored, err := Restore(iotest.OneByteReader(bytes.NewReader(b)))
			must(t, err)
			if again := snapshotBytes(t, restored.Snapshot()); !bytes.Equal(again, b) {
				t.Error("the snapshot of the restored state differs")
			}
			must(t, checkDerived(restored))
		})
	}
}

// fillAll sets every field below v to a distinct value that is not zero.
func fillAll(v reflect.Value, n *uint8) {
	*n++
	switch v.Kind() {
	case reflect.Bool:
		v.SetBool(true)
	case reflect.String:
		v.SetString(fmt.Sprint(*n))
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fillAll(v.Elem(), n)
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fallthrough
	case reflect.Array:
		fillAll(v.Index(0), n)
	case reflect.Struct:
		for _, field := range v.Fields() {
			if field.CanSet() {
				fillAll(field, n)
			}
		}
	case reflect.Map:
	default:
		v.Set(reflect.ValueOf(*n).Convert(v.Type()))
	}
}

// A field that is added to a type but not to its message would be lost.
func TestMessagesKeepEveryField(t *testing.T) {
	var want struct {
		Txn         *Txn
		Participant *Participant
		Audit       *AuditRecord
		Policy      *Policy
		Grant       *Grant
		Token       *Token
	}
	fillAll(reflect.ValueOf(&want).Elem(), new(uint8))
	want.Txn.OutcomeOnly = false
	want.Txn.digest = &Digest{1}
	want.Policy.Grants = map[string]*Grant{want.Grant.Identity: want.Grant}
	want.Policy.Tokens = map[string]*Token{want.Token.ID: want.Token}
	audit := want.Audit.proto()
	for _, pair := range [][2]any{
		{decodeTxn(encodeTxn(want.Txn)), want.Txn},
		{participantFrom(want.Participant.proto()), want.Participant},
		{newAuditRecord(audit.GetNumber(), audit.GetUnixMs(), audit.GetAudit()), want.Audit},
		{policyFrom(want.Policy.proto()), want.Policy},
	} {
		if !reflect.DeepEqual(pair[0], pair[1]) {
			t.Errorf("got %+v, want %+v", pair[0], pair[1])
		}
	}
}

// Restore fails on a flipped bit, a truncated snapshot, a read error and an unknown format version.
func TestDamagedSnapshots(t *testing.T) {
	b := snapshotBytes(t, full(t).m.Snapshot())
	broken := errors.New("input/output error")
	for i := range b {
		for bit := range 8 {
			b[i] ^= 1 << bit
			isUnknownVersion := i == len(snapshotMagic) && checkVersion(uint32(b[i])) != nil
			if _, err := Restore(bytes.NewReader(b)); err == nil || isUnknownVersion && errors.Is(err, ErrCorrupt) {
				t.Fatalf("byte %d, bit %d: %v", i, bit, err)
			}
			b[i] ^= 1 << bit
		}
		if _, err := Restore(bytes.NewReader(b[:i])); !errors.Is(err, ErrCorrupt) {
			t.Fatalf("%d of %d bytes: %v", i, len(b), err)
		}
		if zeroed := append(b[:i:i], make([]byte, len(b)-i)...); !bytes.Equal(zeroed, b) {
			if _, err := Restore(bytes.NewReader(zeroed)); err == nil {
				t.Fatalf("zeros from byte %d are accepted", i)
			}
		}
		if _, err := Restore(io.MultiReader(bytes.NewReader(b[:i]), iotest.ErrReader(broken))); !errors.Is(err, broken) {
			t.Fatalf("an error after %d bytes: %v", i, err)
		}
	}
}

// A large state has large items, and several blocks of outcomes.
func TestLargeSnapshot(t *testing.T) {
	f := newFixture(t)
	for _, term := range []uint64{7, 8} {
		for i := range uint64(100_000) { // only odd sequences, so that each needs its own interval
			f.m.attempts.add(Attempt{Generation: 1, Term: term, Sequence: 2*i + 1})
		}
	}
	for i := range 3 {
		f.accept(register(manyName(i)))
	}
	for i := range 5 {
		f.accept(beginWith(fmt.Sprint("x-", i), f.attempt(), manyBranches(3, MaxPayloadBytes)))
	}
	for i := range 10_000 {
		f.m.addFinished(&Txn{ID: fmt.Sprint("y-", i), State: Aborted, Refused: true, FinishIndex: f.index})
	}
	for range 2 {
		f.accept(forget(0, 1000, 10_000))
	}
	m := roundTrip(t, f.m)
	must(t, checkDerived(m))
	last := Attempt{Generation: 1, Term: 8, Sequence: 199_999}
	if !m.Begun(last) || m.Begun(Attempt{Generation: 1, Term: 8, Sequence: last.Sequence - 1}) {
		t.Error("the restored state has different attempts")
	}
}

// Later commands do not change a snapshot (I5).
func TestSnapshotIsImmutable(t *testing.T) {
	f := full(t)
	s := f.m.Snapshot()
	before := snapshotBytes(t, s)
	a := f.m.Txn("x-PREPARING").Attempt
	f.accept(commit("x-PREPARING", a, VotePrepared, VotePrepared))
	f.accept(finish("x-PREPARING", a, SettledDone, SettledDone))
	f.accept(finish("x-ABORTING", f.m.Txn("x-ABORTING").Attempt, SettledDone, HeuristicCommit))
	f.accept(acknowledge("x-hazard", f.m.Txn("x-hazard").Attempt))
	f.accept(forgetAll())
	f.accept(registerWith("a", func(c *fsmpb.RegisterParticipant) { c.Endpoints = []string{"elsewhere:1"} }))
	f.accept(announce("n1"))
	f.begin("z", "a")
	f.begin("zz", "a")
	if !bytes.Equal(snapshotBytes(t, s), before) {
		t.Error("the snapshot changed")
	}
	if index, _ := s.Hash(); index != s.Index() || index == f.m.Index() {
		t.Errorf("index %d", index)
	}
}

// A backup is a file from outside, and its author can compute checksums too.
func TestMalformedItemsWithValidChecksums(t *testing.T) {
	for _, item := range []*fsmpb.Item{
		{Kind: &fsmpb.Item_Txn{Txn: []byte{0xff}}},
		{Kind: &fsmpb.Item_KeptCommit{KeptCommit: &fsmpb.KeptCommit{Txn: []byte{0xff}}}},
		{Kind: &fsmpb.Item_Header{Header: &fsmpb.Header{Version: MaxVersion - 1}}},
		{Kind: &fsmpb.Item_LossMark{LossMark: &fsmpb.LossMark{IdHash: []byte{1}}}},
		{Kind: &fsmpb.Item_Outcomes{Outcomes: &fsmpb.Outcomes{Outcomes: make([]byte, outcomeBytes+1)}}},
		{Kind: &fsmpb.Item_Record{Record: &fsmpb.Record{Outcome: make([]byte, outcomeBytes+1)}}},
	} {
		snapshot := append([]byte(snapshotMagic), MaxVersion)
		for _, item := range []*fsmpb.Item{item, {}} {
			frame, err := proto.Marshal(item)
			must(t, err)
			snapshot = binary.BigEndian.AppendUint32(snapshot, uint32(len(frame)))
			snapshot = append(binary.BigEndian.AppendUint32(snapshot, frameChecksum(frame)), frame...)
		}
		if _, err := Restore(bytes.NewReader(snapshot)); !errors.Is(err, ErrCorrupt) {
			t.Errorf("%v: got %v", item, err)
		}
	}
}
