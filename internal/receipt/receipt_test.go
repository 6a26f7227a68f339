package receipt

import (
	"math"
	"strings"
	"testing"
	"time"
)

func TestLongestNameFitsAnXID(t *testing.T) {
	owner := Owner{Cluster: Digest("c"), Participant: Digest("seats"), Generation: math.MaxUint32, Epoch: 36*36*36*36*36 - 1}
	id, run := strings.Repeat("i", 48), strings.Repeat("r", 15)
	name := id + ":" + run + ":" + owner.String() + ":60000:0123456789ab"
	participant, b, err := Parse("receipt", "seats="+name)
	if want := (Branch{Name: name, ID: id, Run: run, Owner: owner, Timeout: time.Minute}); err != nil || participant != "seats" || b != want {
		t.Fatalf("got %s, %#v, %v", participant, b, err)
	}
	if gtrid, bqual := b.XID(); len(gtrid) != 64 || len(bqual) != 64 || gtrid+":"+bqual != name {
		t.Errorf("XID is %q, %q", gtrid, bqual)
	}
}

func TestParseRejects(t *testing.T) {
	good := "seats=order-1:run45678:" + Owner{Cluster: Digest("c"), Participant: Digest("seats"), Generation: 1}.String() + ":500:0123456789ab"
	if _, _, err := Parse("receipt", good); err != nil {
		t.Fatal(err)
	}
	for _, change := range [][2]string{
		{good, ""}, {good, "none"}, {"seats=", "hotel="}, {"seats=", ""}, {"order-1", "o'"}, {"order-1", ""}, {"run45678", "short"},
		{".1.0:", ".zzzzzzz.0:"}, {":500:", ":-1:"}, {"89ab", "89ab\n"}, {"89ab", "89ab'"}, {"concordat.", "other."},
	} {
		if _, _, err := Parse("receipt", strings.Replace(good, change[0], change[1], 1)); err == nil {
			t.Errorf("accepted %q in place of %q", change[1], change[0])
		}
	}
}

// Databases hold branches with such names, which earlier releases prepared. Never change these values.
func TestNameKeepsItsFormat(t *testing.T) {
	const name = "order-1:run45678:concordat.0PYxyh3bqN.JTCqIiwx9G.11.104:5000:0123456789ab"
	owner := Owner{Cluster: Digest("c1"), Participant: Digest("seats"), Generation: 37, Epoch: 1300}
	want := Branch{Name: name, ID: "order-1", Run: "run45678", Owner: owner, Timeout: 5 * time.Second}
	if got, ok := ParseBranch(name); !ok || got != want || !strings.Contains(name, ":"+owner.String()+":") {
		t.Errorf("parsed as %#v, and the owner is %s", got, owner)
	}
	if got := RunHash("order-1:run45678"); got != 0x58c905ee3b4a40b8 {
		t.Errorf("the run's hash is %#x", got)
	}
}
