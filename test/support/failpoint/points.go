package failpoint

import (
	"slices"
	"strings"
)

// Point is a place where a test can crash a process.
type Point struct {
	// Name begins with the process. A candidate and a voter are nodes in an election, and a dialer and a listener two
	// nodes in a handshake. "send" and "answer" are the caller's view of a call, "receive" and "answer" the receiver's.
	Name string
	// Roles are the roles that reach it: leader, follower, participant, agent or client.
	Roles []string
	// Meaning describes the place; Holds describes the expected state after a crash there.
	Meaning, Holds string
}

// durable is one durable step: a point before and one after it.
type durable struct {
	name   string // without the suffix .before or .after
	step   string
	before string // expected state after a crash before the step
	after  string
	at     []place
}

// place locates a durable step in the source: a file and the start of a statement. If the step spans several
// statements, a third string is the start of the last one.
type place []string

// Sets of roles.
var (
	nodeRoles = []string{"leader", "follower"}
	starting  = []string{"follower"} // a node starts as a follower
)

var durables = []durable{
	{"node.log.store", "entries are written to the log and synced",
		"this node lacks the entries; the other nodes may still commit them", "the entries are stored but not acknowledged; they commit once a majority has them",
		[]place{{"cluster/internal/logstore/store.go", `err := s.watchdog.Do(s.path, "write log entries"`}}},
	{"node.log.delete", "entries that a snapshot covers or that conflict with the leader's are deleted",
		"the entries remain and are deleted later", "the missing entries are in the snapshot, or the leader replaces them",
		[]place{{"cluster/internal/logstore/store.go", `return s.do("delete log entries"`}}},
	{"node.term.write", "Raft's current term is written", "the node restarts in the old term and has promised nothing in the new one", "the node never returns to an older term",
		[]place{{"cluster/internal/logstore/store.go", `return s.do("write "+string(key)`}}},
	{"node.candidate.write", "the candidate of a vote is written", "no vote was granted", "no vote was granted: the stored term of the vote is an older one, in which the node no longer votes",
		[]place{{"cluster/internal/logstore/store.go", `err := s.do("write "+string(key)`}}},
	{"node.voteterm.write", "the term of a vote is written, following its candidate", "no vote was granted", "the vote is durable but may not have been sent",
		[]place{{"cluster/internal/logstore/store.go", `return s.do("write "+keyVoteTerm`}}},
	{"node.snapshot.create", "a snapshot is created", "the old snapshot and the log remain valid", "the incomplete snapshot is removed at startup; the old one is used",
		[]place{{"cluster/snapshots.go", `err = s.watchdog.Do(s.dir, fmt.Sprintf("create the snapshot`}}},
	{"node.snapshot.write", "the state is written to a snapshot", "the old snapshot and the log remain valid", "the incomplete snapshot is removed at startup; the old one is used",
		[]place{{"cluster/snapshots.go", `err = s.store.watchdog.Do(s.file, "write the snapshot"`}}},
	{"node.snapshot.finish", "a snapshot is synced and renamed, and older ones are removed", "the incomplete snapshot is removed at startup; the old one is used", "the new snapshot is used; the log may not be truncated yet",
		[]place{{"cluster/snapshots.go", `err := s.store.watchdog.Do(s.file, "finish the snapshot"`}}},
	{"node.snapshot.clear", "an incomplete snapshot is removed at startup", "it is removed by the next start", "nothing is left of it",
		[]place{{"cluster/snapshots.go", `if err := os.RemoveAll(path)`}}},
	{"node.store.open", "the log file is created or opened", "a missing or incomplete file is recreated", "the log is empty or unchanged",
		[]place{{"cluster/open.go", `if r.store, err = logstore.Open(`}}},
	{"node.store.drop", "an incompletely created log file is removed", "it is removed by the next start", "it is recreated",
		[]place{{"cluster/open.go", `if err := os.Remove(path)`}}},
	{"node.identity.create", "node.json is created in a new data directory", "the directory is still new and gets another incarnation", "the incarnation is durable",
		[]place{{"cluster/datadir/dir.go", `return d.save(d.File(NodeFile), d.identity)`}}},
	{"node.identity.write", "node.json records a start, the bootstrap of the log, or the cluster's id", "the write is repeated; no peer knows of the start", "the record is durable",
		[]place{{"cluster/datadir/dir.go", `err := d.save(d.File(NodeFile), next)`}}},
	{"node.peers.write", "the incarnation and the start of another node are recorded", "the handshake is repeated", "a wiped node, or an older copy of its data, is detected",
		[]place{{"cluster/datadir/dir.go", `err := d.save(d.File(PeersFile)`}}},
	{"node.file.rename", "a metadata file is renamed into place", "the old file is used", "the new file is used",
		[]place{{"cluster/datadir/file.go", `err = os.Rename(path+".tmp", path)`}}},
	{"participant.store.commit", "one batch of changes is written to the store and synced", "the batch is neither applied nor acknowledged", "the whole batch is applied but not acknowledged",
		[]place{{"participant/internal/store/commit.go", `err := s.options.Sync(`}}},
	{"participant.prepared.write", "a branch becomes prepared, or is refused", "the branch is unknown; it is prepared again or aborted", "the branch is in doubt; the participant restores its locks and sends an inquiry", []place{
		{"participant/kv/prepare.go", `err := s.UpdateRecord(`},
		{"participant/mysql/prepare.go", `err = m.options.writeHook(func() (err error) {`},
		{"participant/postgres/prepare.go", "return x.s.options.writeHook(func() error {\n\t\terr := p.run("},
	}},
	{"participant.settled.write", "a branch is committed or rolled back", "the branch is in doubt and gets the same decision again", "the branch is settled; the decision is resent and acknowledged", []place{
		{"participant/kv/settle.go", `err := s.UpdateRecord(`},
		{"participant/mysql/commit.go", `return m.options.writeHook(func() error { return m.finishNow(`},
		{"participant/postgres/batch.go", "err = s.options.writeHook(func() error {\n\t\tfor"},
		{"participant/postgres/batch.go", `err = s.options.writeHook(func() error { return conn.SendBatch(`},
		{"participant/postgres/settle.go", `return s.options.writeHook(`},
		{"participant/postgres/settle.go", `err := s.write(`},
	}},
	{"participant.fence.write", "a newer cluster, generation or term is recorded", "the next message carries it again", "older terms are rejected",
		[]place{{"participant/internal/store/meta.go", `return s.bind(`}}},
	{"participant.forget.write", "finished branches are dropped and the floor is raised", "they are dropped later", "a late Prepare of them is below the floor", []place{
		{"participant/internal/store/journal.go", `return s.bind(`},
		{"participant/mysql/recovery.go", `err = write(`},
		{"participant/postgres/journal.go", `err := s.options.writeHook(`},
	}},
	{"participant.name.write", "the store records a new participant name", "the store has its former name, if any; the write is repeated", "the store has the new name",
		[]place{{"participant/internal/store/meta.go", `return s.putMeta(keyName`}}},
	{"participant.incarnation.write", "a new or restored store gets an incarnation", "the store has its former incarnation, if any; the write is repeated", "a restored store votes once an operator has accepted the incarnation",
		[]place{{"participant/internal/store/meta.go", `return s.putMeta(keyIncarnation`}}},
	{"participant.store.open", "a store is opened or created", "the next start opens or creates it", "the store is unchanged or empty; an empty one gets its incarnation at the next start",
		[]place{{"participant/internal/store/store.go", `if err := s.openPebble()`}}},
	{"agent.settled.write", "application branches are committed or rolled back", "they stay prepared and get the same decision again",
		"the decision is resent, and a commit is confirmed by its marker", []place{
			{"participant/mysql/application.go", `err := m.options.writeHook(func() error { return finishApplication(`},
			{"participant/postgres/application.go", `err = s.options.writeHook(`},
		}},
	{"agent.markers.write", "the markers of finished runs are deleted", "they are deleted later", "the leader needs none of them", []place{
		{"participant/mysql/application.go", `err = m.deleteEvidence(`},
		{"participant/postgres/application.go", `return wrap("delete markers", s.options.writeHook(`},
	}},
	{"agent.owner.write", "a fence is recorded, with the owner that applications put into the names of their branches",
		"the first fence after the restart records them", "older terms are rejected, and new branches have the new owner", []place{
			{"participant/mysql/identity.go", "err := m.write(ctx, func(tx *sql.Tx) error {\n\t\tif err := m.bind("},
			{"participant/postgres/identity.go", `err := s.options.writeHook(func() error { return pgx.BeginFunc(ctx, conn, bind)`},
		}},
}

// atStart lists the steps that happen while a node starts.
var atStart = []string{
	"snapshot.clear", "store.open", "store.drop", "identity.create", "identity.write", "peers.write", "file.rename",
}

// Points returns all points, sorted by name.
func Points() []Point {
	var list []Point
	for _, d := range durables {
		roles := nodeRoles
		switch part, thing, _ := strings.Cut(d.name, "."); {
		case part == "participant", part == "agent":
			roles = []string{part}
		case slices.Contains(atStart, thing):
			roles = starting
		}
		list = append(list,
			Point{d.name + ".before", roles, "before " + d.step, d.before},
			Point{d.name + ".after", roles, "after " + d.step, d.after})
	}
	for _, c := range append([]*Call{Hello, Verdict}, Calls...) {
		for s := range stages {
			if answer := s == ReturnBefore || s == ReturnAfter || s == AnswerBefore || s == AnswerAfter; (c != Verdict || !answer) && c.part(s) != library {
				list = append(list, Point{c.At(s), rolesOf(c.part(s)), c.Description + ": " + meanings[s].at, meanings[s].holds})
			}
		}
	}
	slices.SortFunc(list, func(a, b Point) int { return strings.Compare(a.Name, b.Name) })
	return list
}

// meanings describe each stage of a call and the expected state after a crash there.
var meanings = [stages]struct{ at, holds string }{
	{"before the request is sent", "the request is never sent; the sender or another process retries the step"},
	{"after the request is sent", "the request may be executed, but its response is lost; a retry has no further effect"},
	{"the response has arrived but is not processed", "a retry returns the same result"},
	{"the caller has the response", "same as a lost response: correctness does not depend on the caller's memory"},
	{"the request has arrived but is not processed", "the request has no effect"},
	{"the request is passed to its handler", "the request has no durable effect"},
	{"before the response is sent", "the effect is durable, and a retry returns the same result"},
	{"after the response is sent", "the response remains true"},
}

// rolesOf returns the roles that can be the given end of a call.
func rolesOf(part string) []string {
	switch part {
	case "node", "voter", "dialer", "listener":
		return nodeRoles
	case "candidate":
		return []string{"follower"}
	}
	return []string{part}
}
