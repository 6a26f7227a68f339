package fsm

import (
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// Limits of the audit log. Operators and nodes share one limit. Each identity with the backup role has its own, so that
// it can displace only its own records.
const (
	maxAuditRecords       = 10_000
	maxBackupAuditRecords = 1_000
	MaxAuditRequestBytes  = 2 << 10
	maxAuditNameBytes     = 128
	// maxAuditExportBytes bounds the records in a RaiseVersion command, whose entry must fit into one Raft message.
	// A full log of typical records takes about 2 MiB.
	maxAuditExportBytes = 16 << 20
)

// AuditRecord describes one action of an operator. It is immutable once stored. The message AuditRecord of
// access.proto describes the fields.
type AuditRecord struct {
	Number                          uint64
	UnixMS                          int64
	ID, Recorder                    string
	Caller, Credential              string
	Method, Request, Reason, Result string
}

func (r *AuditRecord) byBackupRole() bool { return strings.HasPrefix(r.Caller, "backup/") }

// Audit returns up to limit records, newest first. If before is not 0, their numbers are below it.
func (m *Machine) Audit(before uint64, limit int) (records []*AuditRecord, more bool) {
	for _, r := range slices.Backward(m.audit) {
		if before != 0 && r.Number >= before {
			continue
		}
		if len(records) == limit {
			return records, true
		}
		records = append(records, r)
	}
	return records, false
}

// AddAudit applies an Audit command. If the record exists, it only sets a missing result, so the command may be
// repeated. Outside of Apply, it may be called only before StartGeneration.
func (m *Machine) AddAudit(unixMS int64, c *fsmpb.Audit) {
	r := newAuditRecord(1, unixMS, c)
	oldest := 0
	count := 0 // records that count against the same limit as r
	for i, old := range slices.Backward(m.audit) {
		if old.ID == r.ID && old.Recorder == r.Recorder {
			if old.Result == "" {
				next := *old
				next.Result = r.Result
				m.audit[i] = &next
			}
			return
		}
		if old.Caller == r.Caller || !old.byBackupRole() && !r.byBackupRole() {
			oldest = i
			count++
		}
		r.Number = max(r.Number, old.Number+1)
	}
	if m.auditIsFull(r, count) {
		m.audit = slices.Delete(m.audit, oldest, oldest+1)
	}
	m.audit = append(m.audit, r)
}

// auditIsFull reports whether r displaces the oldest of the count records that share its limit. A log that began in
// version 1 can be above a limit. It then keeps its size.
func (m *Machine) auditIsFull(r *AuditRecord, count int) bool {
	if m.version < versionEqualAudit {
		return count == maxAuditRecords || r.byBackupRole() && count == maxBackupAuditRecords
	}
	return count >= maxAuditRecords || r.byBackupRole() && count >= maxBackupAuditRecords
}

// exportAudit returns the newest records that fit into maxAuditExportBytes, oldest first.
func (m *Machine) exportAudit() (records []*fsmpb.AuditRecord) {
	size := 0
	for _, r := range slices.Backward(m.audit) {
		record := r.proto()
		size += proto.Size(record)
		if size > maxAuditExportBytes {
			break
		}
		records = append(records, record)
	}
	slices.Reverse(records)
	return records
}

// replaceAudit is the inverse of exportAudit.
func (m *Machine) replaceAudit(records []*fsmpb.AuditRecord) {
	m.audit = nil
	for _, r := range records {
		m.audit = append(m.audit, auditRecordFrom(r))
	}
}

func newAuditRecord(number uint64, unixMS int64, c *fsmpb.Audit) *AuditRecord {
	name := func(text string) string { return Truncate(text, maxAuditNameBytes) }
	return &AuditRecord{
		Number: number, UnixMS: unixMS, ID: name(c.GetId()), Recorder: name(c.GetRecorder()),
		Caller: name(c.GetCaller()), Credential: name(c.GetCredential()), Method: name(c.GetMethod()),
		Request: Truncate(c.GetRequest(), MaxAuditRequestBytes),
		Reason:  Truncate(c.GetReason(), MaxReasonBytes), Result: Truncate(c.GetResult(), MaxReasonBytes),
	}
}

func auditRecordFrom(r *fsmpb.AuditRecord) *AuditRecord {
	return newAuditRecord(r.GetNumber(), r.GetUnixMs(), r.GetAudit())
}

func (r *AuditRecord) proto() *fsmpb.AuditRecord {
	return &fsmpb.AuditRecord{Number: r.Number, UnixMs: r.UnixMS, Audit: &fsmpb.Audit{
		Id: r.ID, Recorder: r.Recorder, Caller: r.Caller, Credential: r.Credential,
		Method: r.Method, Request: r.Request, Reason: r.Reason, Result: r.Result,
	}}
}
