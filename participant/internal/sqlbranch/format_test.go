package sqlbranch

import (
	"encoding/hex"
	"reflect"
	"testing"

	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
)

// Databases hold these values, which earlier releases wrote. Never change them: a new format must be read in addition to them.

var storedRef = resource.Ref{
	ID: "order-1", Attempt: rpc.Attempt{Generation: 37, Term: 1300, Sequence: 50_000},
	Digest: rpc.Digest{0xfb, 0xff, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15},
}

func TestGIDKeepsItsFormat(t *testing.T) {
	const gid = "concordat:lR7sh-Xxk8Ly:seats:11.104.12kw:-_8CAwQFBgcICQoLDA0ODw:order-1"
	o := Owner{Cluster: "c1", Participant: "seats"}
	if got := o.GID(storedRef); got != gid {
		t.Errorf("the name is %s", got)
	}
	if ref, owner := o.ParseGID(gid); ref != storedRef || owner != Ours {
		t.Errorf("parsed as %+v of %v", ref, owner)
	}
	if got := o.SessionName(storedRef); got != "concordat:11.104.12kw:kgpwGlXPuG6l" {
		t.Errorf("the session's name is %s", got)
	}
}

func TestEntryKeepsItsFormat(t *testing.T) {
	const body = "1209082510940a18d086031a1d0a09082510940a18d0860311070605040302fffb190f0e0d0c0b0a090822040a021001"
	e := resource.JournalEntry{Max: storedRef.Attempt, Committed: []resource.Ref{storedRef}, Refused: []resource.Ref{{ID: storedRef.ID, Attempt: rpc.Attempt{Term: 1}}}}
	if got := hex.EncodeToString(EncodeEntry(e)); got != body {
		t.Errorf("encoded as %s", got)
	}
	stored, _ := hex.DecodeString(body) // it is valid
	if got, err := decodeEntry(storedRef.ID, stored); err != nil || !reflect.DeepEqual(got, e) {
		t.Errorf("decoded as %+v, %v", got, err)
	}
	if got := hex.EncodeToString(EncodeAttempt(storedRef.Attempt)); got != "000000250000000000000514000000000000c350" {
		t.Errorf("the attempt is encoded as %s", got)
	}
}
