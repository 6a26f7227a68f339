package sqlbranch

import (
	"context"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// Diagnosis runs the checks of Diagnose one after the other. A check that runs out of time says nothing about the database,
// so it is reported as not checked. Put the slow ones last.
type Diagnosis struct {
	// IsServerTimeout reports whether the server has ended a statement because of its own time limits.
	IsServerTimeout func(error) bool

	Findings Findings
	// Err is the first error other than a timeout. No check runs after it.
	Err error
}

// Run runs a check, unless ctx has ended. The findings of a check count only if it completes.
func (d *Diagnosis) Run(ctx context.Context, subject string, check func(*Findings) error) {
	if d.Err != nil {
		return
	}

	var found Findings
	err := ctx.Err()
	if err == nil {
		err = check(&found)
	}

	switch {
	case err == nil:
		d.Findings = append(d.Findings, found...)
	case d.IsServerTimeout(err):
		d.Findings.Check(false, pb.Finding_ADVICE, subject, "", "was not checked, because the server ended a query that ran or waited too long: "+err.Error(),
			"repeat this command when the server is less busy, and no migration is running")
	case ctx.Err() != nil:
		d.Findings.Check(false, pb.Finding_ADVICE, subject, "", "was not checked, because the time ran out", "allow more time, as with: concordat doctor --deadline 5m")
	default:
		d.Err = err
	}
}
