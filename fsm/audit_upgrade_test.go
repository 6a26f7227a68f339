package fsm

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/test/support/seed"
)

// auditRule is how a release applies an Audit command in version 1. It names the identity whose own limit of 1,000
// applies to a record, or returns "" for the shared limit of 10,000.
type auditRule func(r *AuditRecord) string

func ruleOf0a85d329(r *AuditRecord) string {
	if strings.HasPrefix(r.Recorder, "participant/") {
		return r.Recorder
	}
	return ""
}

func ruleOfC716fdcf(r *AuditRecord) string {
	if strings.HasPrefix(r.Caller, "backup/") {
		return r.Caller
	}
	return ""
}

func (rule auditRule) add(log []*AuditRecord, unixMS int64, c *fsmpb.Audit) []*AuditRecord {
	r := newAuditRecord(1, unixMS, c)
	owner := rule(r)
	oldest, count := 0, 0
	for i, old := range slices.Backward(log) {
		if old.ID == r.ID && old.Recorder == r.Recorder {
			if old.Result == "" {
				next := *old
				next.Result = r.Result
				log[i] = &next
			}
			return log
		}
		if rule(old) == owner {
			oldest = i
			count++
		}
		r.Number = max(r.Number, old.Number+1)
	}
	if count == 10_000 || owner != "" && count == 1_000 {
		log = slices.Delete(log, oldest, oldest+1)
	}
	return append(log, r)
}

// auditCall returns the record of a call that has no result yet.
func auditCall(id int, caller string) *fsmpb.Command {
	c := audit("node/n1", fmt.Sprint(id), "")
	c.GetAudit().Caller = caller
	return c
}

// fillAudit appends a record for each caller, whatever the limits.
func fillAudit(m *Machine, callers []string) {
	for _, caller := range callers {
		n := len(m.audit) + 1
		m.audit = append(m.audit, newAuditRecord(uint64(n), clock(0), auditCall(n, caller).GetAudit()))
	}
}

var auditCallers = []string{"operator/ann", "backup/hourly", "backup/nightly"}

// nearAuditLimits returns a state on which all releases agree, because it is just below one or more of their limits.
func nearAuditLimits(t *testing.T, random *rand.Rand) *fixture {
	hourly := maxBackupAuditRecords - random.IntN(5)
	nightly := []int{0, 500, maxBackupAuditRecords}[random.IntN(3)]
	operators := []int{10, maxAuditRecords - hourly - nightly - random.IntN(5)}[random.IntN(2)]
	var callers []string
	for i, n := range []int{operators, hourly, nightly} {
		callers = append(callers, slices.Repeat(auditCallers[i:i+1], n)...)
	}
	random.Shuffle(len(callers), func(i, j int) { callers[i], callers[j] = callers[j], callers[i] })

	f := newFixture(t)
	fillAudit(f.m, callers)
	return f
}

// drawAudit returns a new record, or the result of a record that m is about to drop. A replica that has already dropped
// it takes the result for a new record.
func drawAudit(random *rand.Rand, m *Machine, id int) *fsmpb.Command {
	caller := auditCallers[random.IntN(len(auditCallers))]
	oldest := slices.IndexFunc(m.audit, func(r *AuditRecord) bool { return r.Caller == caller })
	if oldest < 0 || random.IntN(10) > 0 {
		return auditCall(id, caller)
	}
	result := m.audit[oldest].proto().GetAudit()
	result.Result = "OK"
	return &fsmpb.Command{Kind: &fsmpb.Command_Audit{Audit: result}}
}

// Replicas change their release and install each other's snapshots at random. One more replays the whole log with this
// program. The entry that raises the version gives them all the leader's state, whichever of them leads.
func TestLeavingVersion1MakesReplicasEqual(t *testing.T) {
	random := rand.New(rand.NewPCG(seed.Value, 0))
	rules := []auditRule{ruleOf0a85d329, ruleOfC716fdcf, nil} // nil is this program
	differences := map[string]bool{}

	for round := range 24 {
		f := nearAuditLimits(t, random)
		start := snapshotBytes(t, f.m.Snapshot())
		replicas := []*Machine{restore(t, start), restore(t, start), restore(t, start), f.m}
		running := append(slices.Clone(rules), nil)
		apply := func(c *fsmpb.Command) {
			f.index++
			entry := encodeAt(t, f.term, clock(f.index), c)
			for i, m := range replicas {
				if running[i] != nil {
					m.audit = running[i].add(m.audit, clock(f.index), c.GetAudit())
					m.index = f.index
					continue
				}
				_, err := m.Apply(f.index, f.term, entry)
				must(t, err)
			}
		}

		for id := range 60 {
			switch i := random.IntN(3); random.IntN(40) {
			case 0, 1:
				running[i] = rules[random.IntN(len(rules))]
			case 2:
				replicas[i] = roundTrip(t, replicas[random.IntN(3)])
			}
			apply(drawAudit(random, replicas[random.IntN(3)], -id))
		}
		for _, m := range replicas[:3] {
			noteDifferences(differences, m.audit, f.m.audit)
		}

		clear(running)
		leader := replicas[random.IntN(len(replicas))]
		want := slices.Clone(leader.audit)
		apply(leader.RaiseVersionCommand(MaxVersion))
		for i, m := range replicas {
			if !reflect.DeepEqual(m.audit, want) {
				t.Fatalf("round %d: replica %d has %d records, which are not the leader's %d", round, i, len(m.audit), len(want))
			}
		}

		for id := range 10 {
			apply(drawAudit(random, leader, -100-id))
		}
		hash := hashOf(leader)
		for i, m := range replicas {
			if hashOf(m) != hash {
				t.Fatalf("round %d: replica %d differs from the leader", round, i)
			}
		}
	}

	if len(differences) != 3 {
		t.Errorf("before the raise, the replicas differed only in %v", differences)
	}
}

func noteDifferences(found map[string]bool, a, b []*AuditRecord) {
	backups := func(log []*AuditRecord) (n int) {
		for _, r := range log {
			if r.byBackupRole() {
				n++
			}
		}
		return n
	}
	if backups(a) != backups(b) {
		found["records of backups"] = true
	}
	if len(a)-backups(a) != len(b)-backups(b) {
		found["records of operators"] = true
	}
	if a[len(a)-1].Number != b[len(b)-1].Number {
		found["numbers"] = true
	}
}

// A log that is above a limit grows in version 1, as it does in a replica of c716fdcf, and stops growing in version 2.
func TestAuditLogAboveItsLimits(t *testing.T) {
	for caller, limit := range map[string]int{"operator/ann": maxAuditRecords, "backup/hourly": maxBackupAuditRecords} {
		f := newFixture(t)
		fillAudit(f.m, slices.Repeat([]string{caller}, limit+5))
		f.accept(auditCall(-1, caller))
		f.accept(f.m.RaiseVersionCommand(2))
		f.accept(auditCall(-2, caller))
		if len(f.m.audit) != limit+6 || f.m.audit[0].Number != 2 {
			t.Errorf("%s: %d records, from number %d", caller, len(f.m.audit), f.m.audit[0].Number)
		}
	}
}

// A leader repeats the command if it does not learn the result.
func TestRepeatedRaiseKeepsTheAuditLog(t *testing.T) {
	f := newFixture(t)
	raise := f.m.RaiseVersionCommand(2)
	f.apply(raise, auditCall(1, "operator/ann"))
	f.apply(raise, f.m.RaiseVersionCommand(2))
	if len(f.m.audit) != 1 {
		t.Errorf("%d records", len(f.m.audit))
	}
}

func TestRaiseVersionCommandIsBounded(t *testing.T) {
	for requestBytes, whole := range map[int]bool{1500: true, MaxAuditRequestBytes: false} {
		f := newFixture(t)
		fillAudit(f.m, slices.Repeat([]string{"operator/ann"}, maxAuditRecords))
		for _, r := range f.m.audit {
			r.Request = strings.Repeat("x", requestBytes)
		}

		raise := f.m.RaiseVersionCommand(2)
		f.accept(raise)
		kept := f.m.audit
		if size := proto.Size(raise); size > 17<<20 || size < 14<<20 || (len(kept) == maxAuditRecords) != whole || kept[len(kept)-1].Number != maxAuditRecords {
			t.Errorf("requests of %d bytes: a command of %d bytes keeps %d records, up to number %d", requestBytes, size, len(kept), kept[len(kept)-1].Number)
		}
	}
}

// The entry is followed by the snapshot that it produces in a replica with a different audit log.
func TestLeavingVersion1IsGolden(t *testing.T) {
	leader, follower := newFixture(t), newFixture(t)
	fillAudit(leader.m, auditCallers)
	fillAudit(follower.m, auditCallers[1:])

	raise := leader.m.RaiseVersionCommand(2)
	follower.accept(raise)
	golden(t, "raise-v2.golden", append(encode(t, 1, raise), snapshotBytes(t, follower.m.Snapshot())...))
}
