package fsm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"math"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// sample returns one command of every kind.
func sample() []*fsmpb.Command {
	a := Attempt{Generation: 1, Term: 7, Sequence: 3}
	d := commit("t-1", a, VotePrepared, VoteReadOnly)
	d.GetDecide().Votes[0].Result = []byte("seat 12A")
	d.GetDecide().Votes[1].Truncated = true
	return []*fsmpb.Command{
		establish("n1"), announce("n2"), register("seats"),
		beginWith("t-1", a, func(c *fsmpb.Begin) { c.Since, c.HasSince = 5, true }, "seats", "payments"),
		d, abort("t-2", a, VoteNone), finish("t-1", a, SettledDone, HeuristicHazard), forget(1, 3, 2),
		refuseSince("t-3", 9), giveUp("t-1", a, "seats"), acknowledge("t-1", a), remove("seats"),
		samplePolicy(&Policy{}).Command(), audit("node/n1", "a", "OK"), claim("seats", 1, 2), acknowledgeClaim("seats", true),
		startEpoch("bank", 2, 7), recordCheck("bank", 2, "t-1", 1), admit("bank", 2, true), raiseWatermark("bank", 2, 9), acknowledgeLosses("bank", 2),
		recordDisagreement("bank", 2, "right:1"),
	}
}

func TestEntryFormatIsGolden(t *testing.T) {
	golden(t, "entry.golden", encodeAt(t, 7, clock(1), sample()...))
}

// An entry with any flipped bit, or a truncated entry, is rejected and changes nothing.
func TestDamagedEntries(t *testing.T) {
	entry := encode(t, 7, sample()...)
	m := New()
	empty := hashOf(m)
	refused := func(bad []byte, version bool) {
		t.Helper()
		_, err := m.Apply(1, 7, bad)
		if check := CheckEntry(bad); check == nil || err == nil || !version && !(errors.Is(check, ErrCorrupt) && errors.Is(err, ErrCorrupt)) {
			t.Fatalf("%x: %v, %v", bad, check, err)
		}
	}
	for i := range entry {
		refused(entry[:i], false)
		for bit := range 8 {
			bad := bytes.Clone(entry)
			bad[i] ^= 1 << bit
			refused(bad, i == 0)
		}
	}
	if hashOf(m) != empty {
		t.Error("the state changed")
	}
	if _, err := m.Apply(1, 7, entry); err != nil || CheckEntry(entry) != nil {
		t.Errorf("the undamaged entry: %v", err)
	}
}

// sealed returns an entry with the given body and a valid checksum.
func sealed(version byte, body []byte) []byte {
	entry := append([]byte{version, 0, 0, 0, 0}, body...)
	binary.BigEndian.PutUint32(entry[1:], crc32.Checksum(body, castagnoli))
	return entry
}

func TestEntryOfANewerProgramStops(t *testing.T) {
	// A Batch with one Command whose only field has a number that is not known.
	command := protowire.AppendTag(nil, 99, protowire.BytesType)
	command = protowire.AppendBytes(command, []byte("new"))
	unknownKind := protowire.AppendTag(nil, 2, protowire.BytesType)
	unknownKind = protowire.AppendBytes(unknownKind, command)
	noKind := protowire.AppendTag(nil, 2, protowire.BytesType)
	noKind = protowire.AppendBytes(noKind, nil)
	body := encode(t, 0, establish("n1"))[entryHeader:]

	for name, entry := range map[string][]byte{
		"format version 0":        sealed(0, body),
		"the next format version": sealed(formatVersion+1, body),
		"format version 255":      sealed(255, body),
		"unknown kind":            sealed(formatVersion, unknownKind),
		"no kind":                 sealed(formatVersion, noKind),
		"unknown after known":     sealed(formatVersion, append(append([]byte(nil), body...), unknownKind...)),
	} {
		t.Run(name, func(t *testing.T) {
			_, err := New().Apply(1, 0, entry)
			if err == nil {
				t.Fatal("accepted")
			}
			if errors.Is(err, ErrCorrupt) || !strings.Contains(err.Error(), "newer program") {
				t.Errorf("error %q does not tell the operator to run the newer program", err)
			}
		})
	}
	if _, err := New().Apply(1, 0, sealed(formatVersion, []byte{0xff})); !errors.Is(err, ErrCorrupt) {
		t.Errorf("invalid protobuf: %v", err)
	}
}

// EncodeEntry produces a valid fsmpb.Batch.
func TestEntryIsABatch(t *testing.T) {
	for name, batch := range map[string]*fsmpb.Batch{
		"every kind":   {Term: 7, Commands: sample()},
		"a time":       {Term: 7, Commands: sample()[:3], UnixMs: clock(5)},
		"a large term": {Term: math.MaxUint64, Commands: sample()[:1]},
		"no term":      {Commands: sample()[:2]},
		"no commands":  {Term: 7},
	} {
		t.Run(name, func(t *testing.T) {
			got, err := decodeBatch(encodeAt(t, batch.GetTerm(), batch.GetUnixMs(), batch.GetCommands()...))
			if err != nil || !proto.Equal(got, batch) {
				t.Errorf("%v, want %v, %v", got, batch, err)
			}
		})
	}
}

func TestEncodeRefusesInvalidUTF8(t *testing.T) {
	if _, err := EncodeBatch(1, []*fsmpb.Command{refuse("a\xffb")}); err == nil {
		t.Error("EncodeBatch accepted invalid UTF-8")
	}
}

// Commands that were logged in another term than their own are rejected, so a recovery must not count them as decisions.
func TestDecisionsOfAnEntry(t *testing.T) {
	a := Attempt{Generation: 1, Term: 2, Sequence: 1}
	entry := encode(t, 2, begin("begun", a, "a"), commit("decided", a), refuse("refused"), beginRun("run", "r", a, 0, "a=1"))
	for term, want := range map[uint64][]string{2: {"decided", "refused", "run"}, 3: nil} {
		if ids, proposed, err := Decisions(entry, term); err != nil || proposed != (want != nil) || !slices.Equal(ids, want) {
			t.Errorf("logged in term %d: got %v, %t, %v", term, ids, proposed, err)
		}
	}
}
