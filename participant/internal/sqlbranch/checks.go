package sqlbranch

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// CheckCluster fails if participant name of cluster own is about to enroll in another cluster's database. That would
// break the applications there: with a second participant they must name theirs, and another agent's role may be unable
// to settle their branches. clusters has the cluster id of each participant in the database. An empty id is unknown.
func CheckCluster(name, own string, clusters map[string]string) error {
	// A participant that the cluster has accepted must settle its branches, even if another cluster has arrived since.
	if own == "" || clusters[name] == own {
		return nil
	}

	for _, other := range slices.Sorted(maps.Keys(clusters)) {
		if cluster := clusters[other]; cluster != "" && cluster != own {
			return fmt.Errorf("the database belongs to another cluster, %s, as its participant %s. Nothing was changed: check the DSN. "+
				"If that cluster is gone for good, or the database is a copy, run 'concordat database remove --force' and then 'concordat database setup'", cluster, other)
		}
	}
	return nil
}

// CheckName fails if the database has participants, and none of them is name. A new name is usually a mistake in the
// name or the DSN, and adding it would fail every application that relies on the database's only participant. So an
// agent adds just the first participant, and an administrator must add any others.
func CheckName(name string, participants []string) error {
	if len(participants) == 0 || slices.Contains(participants, name) {
		return nil
	}
	return fmt.Errorf("the database has no participant %s, only %s. Nothing was changed: check the name and the DSN. "+
		"To add a participant, run 'concordat database setup --participant %[1]s'; applications must then name theirs. "+
		"To rename the only one, run 'concordat database remove' while an agent has the old name, and repeat the setup",
		name, strings.Join(slices.Sorted(slices.Values(participants)), ", "))
}

// Findings collects the results of Diagnose.
type Findings []*pb.Finding

// Check adds a FINE finding with okText if ok, and otherwise one of the given level with problem and hint.
func (f *Findings) Check(ok bool, level pb.Finding_Level, subject, okText, problem, hint string) {
	if ok {
		level = pb.Finding_FINE
		problem = okText
		hint = ""
	}
	*f = append(*f, &pb.Finding{Level: level, Subject: subject, Message: problem, Mend: hint})
}

// CheckOpen adds a finding if the admitted instance is closed.
func (f *Findings) CheckOpen(closed bool) {
	if closed {
		f.Check(false, pb.Finding_BROKEN, "closed server", "", Closed,
			"finish the removal or the change of server, or reopen this one with 'concordat database setup'")
	}
}

// CheckOptions validates the options Name and MaxBranches (1 to 10000). It returns MaxBranches, or 16 if that is 0.
func CheckOptions(name string, maxBranches int) (int, error) {
	if maxBranches < 0 || maxBranches > 10_000 {
		return 0, &fsm.FieldError{Field: "MaxBranches", Limit: "1 to 10000", Got: fmt.Sprint(maxBranches)}
	}
	return cmp.Or(maxBranches, 16), fsm.CheckParticipant("Name", name)
}
