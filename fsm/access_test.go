package fsm

import (
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// samplePolicy returns old with a grant, a token and two revocations.
func samplePolicy(old *Policy) *Policy {
	p := old.Clone()
	p.Grants["client/shop"] = &Grant{Identity: "client/shop", Participants: []string{"a"}, Read: []string{"b"}, IDPrefix: "shop-"}
	p.Tokens["t1"] = &Token{ID: "t1", Identity: "viewer/v", Creator: "operator/ann", Hash: "ab", ExpiresMS: 5}
	p.Revoked = append(p.Revoked, "operator/eve", "1f")
	return p
}

func audit(recorder, id, result string) *fsmpb.Command {
	return &fsmpb.Command{Kind: &fsmpb.Command_Audit{Audit: &fsmpb.Audit{
		Id: id, Recorder: recorder, Caller: "operator/ann", Credential: "token:t1", Method: "M", Request: "{}", Reason: "why", Result: result,
	}}}
}

func TestSetPolicy(t *testing.T) {
	f := newFixture(t)
	old := f.m.Policy()
	f.accept(samplePolicy(old).Command())
	if p := f.m.Policy(); p.Version != f.index || !p.IsRevoked("1f") || !p.IsRevoked("operator/eve") || p.IsRevoked("1") || len(old.Grants) > 0 {
		t.Errorf("policy %+v, the old one %+v", p, old)
	}
	f.reject(old.Command(), KindPolicyChanged) // would undo the revocations
	large := f.m.Policy().Clone()
	large.Revoked = []string{strings.Repeat("x", MaxPolicyBytes)}
	f.reject(large.Command(), KindMalformed)
}

func TestNewTrustDomainDeletesTokens(t *testing.T) {
	f := newFixture(t)
	lead := func(domain string) *Policy {
		c := establish("n1")
		c.GetEstablish().TrustDomain = domain
		f.accept(c)
		return f.m.Policy()
	}
	f.accept(samplePolicy(lead("one")).Command())
	for _, domain := range []string{"one", ""} {
		if p := lead(domain); p.TrustDomain != "one" || len(p.Tokens) != 1 {
			t.Errorf("after a leader of domain %q: %+v", domain, p)
		}
	}
	if p := lead("two"); p.TrustDomain != "two" || p.Version != f.index || len(p.Tokens) != 0 || len(p.Grants) != 1 {
		t.Errorf("after a new domain: %+v", p)
	}
}

func TestAuditResultIsSetOnce(t *testing.T) {
	f := newFixture(t)
	f.apply(audit("node/n1", "a", ""), audit("node/n1", "a", ""))
	snapshot := f.m.Snapshot()
	f.apply(audit("node/n2", "a", "forged"), audit("node/n1", "a", "OK"), audit("node/n1", "a", ""), audit("node/n1", "a", "changed"))
	if records, more := f.m.Audit(0, 1); !more || records[0].Number != 2 || records[0].Recorder != "node/n2" {
		t.Errorf("newest record %+v, more %v", records[0], more)
	}
	if records, more := f.m.Audit(2, 1); more || records[0].Number != 1 || records[0].Result != "OK" {
		t.Errorf("oldest record %+v, more %v", records[0], more)
	}
	if snapshot.audit[0].Result != "" {
		t.Error("the result changed an earlier snapshot")
	}
}

// backupAudit is a record of a call by the identity backup/NAME.
func backupAudit(name, id string) *fsmpb.Command {
	c := audit("node/n1", id, "OK")
	c.GetAudit().Caller = "backup/" + name
	return c
}

func TestBackupRoleEvictsOnlyItsOwnRecords(t *testing.T) {
	f := newFixture(t)
	f.accept(audit("node/n1", "operator", "OK"))
	f.accept(backupAudit("honest", "honest"))
	for i := range maxBackupAuditRecords + 1 {
		f.accept(backupAudit("flood", strconv.Itoa(i)))
	}

	var oldest []string
	records, _ := f.m.Audit(5, 4)
	for _, r := range records {
		oldest = append(oldest, r.ID)
	}
	if want := []string{"1", "honest", "operator"}; !slices.Equal(oldest, want) {
		t.Errorf("of the first four records, %v are left, want %v", oldest, want)
	}
	if point := f.m.SnapshotWithoutTransactions().audit; len(point) != 1 || point[0].ID != "operator" {
		t.Errorf("a restore point has %d records, the oldest is %+v", len(point), point[0])
	}
}

func TestAuditIsBounded(t *testing.T) {
	f := newFixture(t)
	for i := range uint64(maxAuditRecords) {
		f.m.audit = append(f.m.audit, &AuditRecord{Number: i + 1, Recorder: "node/n1"})
	}
	for i := range maxBackupAuditRecords + 5 {
		f.accept(backupAudit("nightly", strconv.Itoa(i)))
	}
	f.accept(audit("node/n1", "last", strings.Repeat("x", 2*MaxReasonBytes)))
	records, _ := f.m.Audit(0, 2*maxAuditRecords)
	if len(records) != maxAuditRecords+maxBackupAuditRecords || len(records[0].Result) != MaxReasonBytes {
		t.Errorf("%d records, the newest with a result of %d bytes", len(records), len(records[0].Result))
	}
	if slices.Reverse(records); records[0].Number != 2 || records[maxAuditRecords-1].ID != "5" {
		t.Errorf("the oldest record of a node is %+v, of the backup role %+v", records[0], records[maxAuditRecords-1])
	}
}
