package sqlbranch

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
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
// name or the DSN, and adding it would fail every application that relies on the database's only participant. So an agent
// adds just the first participant, and an administrator the others.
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
		level, problem, hint = pb.Finding_FINE, okText, ""
	}
	*f = append(*f, &pb.Finding{Level: level, Subject: subject, Message: problem, Mend: hint})
}

// CheckOpen adds a finding if a removal of the schema has begun.
func (f *Findings) CheckOpen(closed bool) {
	if closed {
		f.Check(false, pb.Finding_BROKEN, "removal", "", Closed, "repeat that command, or undo it with 'concordat database setup'")
	}
}

// CheckOptions validates the options Name and MaxBranches (1 to 10000). It returns MaxBranches, or 16 if that is 0.
func CheckOptions(name string, maxBranches int) (int, error) {
	if maxBranches < 0 || maxBranches > 10_000 {
		return 0, &fsm.FieldError{Field: "MaxBranches", Limit: "1 to 10000", Got: fmt.Sprint(maxBranches)}
	}
	return cmp.Or(maxBranches, 16), fsm.CheckParticipant("Name", name)
}

// Instances holds the server that the newest connection reached and the one that the data is bound to. A restored
// or promoted server may have lost writes, so until an operator accepts it, it only commits prepared branches.
type Instances struct {
	mu         sync.Mutex // guards now and bound
	now, bound string
}

// Store sets both instances at once, and reports whether one has changed. An empty argument keeps the old value.
func (i *Instances) Store(now, bound string) (changed bool) {
	i.mu.Lock()
	defer i.mu.Unlock()
	now, bound = cmp.Or(now, i.now), cmp.Or(bound, i.bound)
	changed = now != i.now || bound != i.bound
	i.now, i.bound = now, bound
	return changed
}

// Load returns both instances. They are empty before the first connection.
func (i *Instances) Load() (now, bound string) {
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.now, i.bound
}

// Check returns a transient error while the instances of the named participant differ. It first calls reload,
// because the operator may have accepted the instance at another endpoint.
func (i *Instances) Check(name string, reload func() error) error {
	if now, bound := i.Load(); now == bound {
		return nil
	}
	err := reload()
	if now, bound := i.Load(); err == nil && now != bound {
		err = fmt.Errorf("the database instance changed (restore or failover) and may have lost writes. "+
			"Check that its data is complete; then an operator must accept it with "+
			"'concordat participants accept-instance %s --reason TEXT' (before: %s; now: %s)", name, bound, now)
	}
	return participant.Transient(err)
}
