package mysql

import (
	"fmt"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// xidFormat is the format id of our branches. It is SQL's default, which the branches of applications have too.
//
// All XA transactions of a MySQL server must have the same format id. Crash recovery looks each prepared branch up in a
// sorted map of XIDs, and rolls back those that it does not find. The map's comparison (xid_t::operator<) is not a
// consistent order if format ids differ, so the lookup can miss.
//
// We recognize our branches by their names, and need no format id for that.
const xidFormat = 1

// xid returns the branch's XID as an SQL literal; XA statements take no parameters.
func (m *manager) xid(branch resource.Ref) string {
	gtrid, bqual := m.owner.Load().XID(branch)
	return xidLiteral(gtrid, bqual, xidFormat)
}

func xidLiteral(gtrid, bqual []byte, format int64) string {
	return fmt.Sprintf("X'%x',X'%x',%d", gtrid, bqual, format)
}

const (
	otherFormatProblem = "another program has prepared the XA transaction %s, whose format id is not 1: " +
		"if MySQL crashes, its recovery may roll back prepared branches, which splits their transactions"
	otherFormatAdvice = "make that program use the format id 1, or move it to another server; " +
		"when its transactions have ended, run FLUSH BINARY LOGS, and restart the participant to clear this finding"
)

// checkFormat warns about the first prepared branch whose format id endangers ours. It remembers that branch, because
// the danger outlasts it: crash recovery also reads the XIDs of finished transactions from the binary log.
func (m *manager) checkFormat(xid string, format int64) {
	if m.server.MariaDB || format == xidFormat {
		return
	}

	if m.otherFormat.CompareAndSwap(nil, &xid) {
		m.options.Logger.Warn(fmt.Sprintf(otherFormatProblem, xid)+"; "+otherFormatAdvice, "participant", m.options.Name)
	}
}

// diagnoseFormats reports what checkFormat has seen.
func (m *manager) diagnoseFormats(findings *sqlbranch.Findings) {
	if m.server.MariaDB {
		return
	}

	problem := ""
	if xid := m.otherFormat.Load(); xid != nil {
		problem = fmt.Sprintf(otherFormatProblem, *xid)
	}
	findings.Check(problem == "", pb.Finding_ADVICE, "XA format ids", "none but 1 was seen", problem, otherFormatAdvice)
}

// lostBranch is the result of a Commit whose branch this process saw prepared, and which has ended without committing.
// The server does not record who rolled it back.
func (m *manager) lostBranch() resource.Settlement {
	return resource.Settlement{
		Settled: pb.Settled_HEURISTIC_ROLLBACK,
		Message: "the branch was prepared here and then rolled back, manually or by the database's crash recovery" + m.crashHint(),
	}
}

// crashHint returns a suffix for the message about a missing branch, which describes the known way in which MySQL can
// lose one.
func (m *manager) crashHint() string {
	if m.server.MariaDB {
		return ""
	}
	return "; a crash of MySQL can lose branches if another program on the server uses XA with a format id other than 1"
}
