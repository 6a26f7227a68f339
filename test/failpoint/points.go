package failpoint

import (
	"slices"
	"strings"
)

// Kind is what a point stands beside.
type Kind string

// The kinds.
const (
	Durable Kind = "durable step"
	Message Kind = "message"
)

// Point is one place where a process may end.
type Point struct {
	Name string
	Kind Kind
	// Roles are who passes it: leader, follower, participant, client.
	Roles []string
	// Meaning is what has happened there, and Holds what must be so after a crash.
	Meaning, Holds string
}

// durable is one durable step: a point before and one after it.
type durable struct {
	name   string // without before and after
	step   string
	before string // what holds after a crash before it
	after  string
	at     []place
}

// place is where the source makes a durable step: the file, and the text that the
// statement begins with. If the step takes several statements, a third string is the
// text that the last one begins with.
type place []string

// Steps that are the same wherever a node stands in the cluster.
var (
	nodeRoles        = []string{"leader", "follower"}
	starting         = []string{"follower"} // a node that starts is one
	participantRoles = []string{"participant"}
)

var durables = []durable{
	{"node.log.store", "entries are written to the log and synced",
		"the entries are not here; a majority without this node decides on them", "the entries are here and no caller was told; they count once a majority has them",
		[]place{{"cluster/logstore/store.go", `err := s.do("write log entries"`}}},
	{"node.log.delete", "entries behind a snapshot, or against the leader's, are dropped",
		"the entries are still here; they are dropped again", "the log is shorter; what it lacks is in the snapshot, or comes again from the leader",
		[]place{{"cluster/logstore/store.go", `return s.do("delete log entries"`}}},
	{"node.term.write", "Raft's current term is written", "the node comes back in the older term, in which it has promised nothing else", "the node never goes back behind the term",
		[]place{{"cluster/logstore/store.go", `return s.do("write "+string(key)`}}},
	{"node.candidate.write", "the candidate of a vote is written", "no vote was given", "no vote was given: the stored term of the vote is an older one, in which the node votes no more",
		[]place{{"cluster/logstore/store.go", `err := s.do("write "+string(key)`}}},
	{"node.voteterm.write", "the term of a vote is written, behind its candidate", "no vote was given", "the vote stands and may not have been told",
		[]place{{"cluster/logstore/store.go", `return s.do("write "+keyVoteTerm`}}},
	{"node.snapshot.create", "a snapshot is begun", "the old snapshot and the log count", "an unfinished snapshot is cleared at the start; the old one counts",
		[]place{{"cluster/snapshots.go", `err = s.watchdog.Do(s.dir, fmt.Sprintf("create the snapshot`}}},
	{"node.snapshot.write", "the state is written to a snapshot", "as before it was begun", "an unfinished snapshot is cleared at the start; the old one counts",
		[]place{{"cluster/snapshots.go", `err = s.store.watchdog.Do(s.file, "write the snapshot"`}}},
	{"node.snapshot.finish", "a snapshot is synced and gets its name, older ones are removed", "an unfinished snapshot is cleared at the start; the old one counts", "the new snapshot counts; the log behind it may still be long",
		[]place{{"cluster/snapshots.go", `err := s.store.watchdog.Do(s.file, "finish the snapshot"`}}},
	{"node.snapshot.clear", "an unfinished snapshot is removed at the start", "it is removed by the next start", "nothing is left of it",
		[]place{{"cluster/snapshots.go", `if err := os.RemoveAll(path)`}}},
	{"node.store.open", "the log's file is made, or opened and completed", "a file that is not there or unfinished is made anew", "the log is empty, or as it was",
		[]place{{"cluster/logstore/check.go", `bolt, err := open(path, snapshotIndex)`}}},
	{"node.store.drop", "a log's file that was never finished is removed", "it is removed by the next start", "it is made anew",
		[]place{{"cluster/open.go", `if err := os.Remove(path)`}}},
	{"node.identity.create", "node.json is made in a new data directory", "the directory is still new and gets another incarnation", "the incarnation stands",
		[]place{{"cluster/datadir/dir.go", `return writeJSON(d.File(NodeFile), d.identity)`}}},
	{"node.identity.write", "node.json learns of a start, that the log was bootstrapped, or the cluster's id", "it is learned again; no other node has heard of the start", "it is known",
		[]place{{"cluster/datadir/dir.go", `err := writeJSON(d.File(NodeFile), next)`}}},
	{"node.peers.write", "the incarnation and the start of another node are recorded", "the nodes meet again", "a wiped node, or an older copy of its data, is known by them",
		[]place{{"cluster/datadir/dir.go", `err := writeJSON(d.File(PeersFile)`}}},
	{"node.file.rename", "a small file gets its name", "the old file counts", "the new file counts",
		[]place{{"cluster/datadir/file.go", `err = os.Rename(path+".tmp", path)`}}},
	{"participant.store.commit", "one batch of changes is written to the store and synced", "nothing of the batch has happened, and no caller was told", "all of the batch has happened, and no caller was told",
		[]place{{"participant/store/commit.go", `err := s.options.Sync(`}}},
	{"participant.prepared.write", "a branch becomes prepared, or is refused", "the branch is unknown; it is prepared again or aborted", "the branch is in doubt, holds its locks after the restart and asks", []place{
		{"participant/kv/prepare.go", `err := s.update(apply`},
		{"participant/mysql/prepare.go", `err = m.options.around(func() (err error) {`},
		{"participant/postgres/pipeline.go", `err = x.s.options.around(`},
		{"participant/postgres/prepare.go", `err := x.s.options.around(`},
	}},
	{"participant.settled.write", "a branch is committed or rolled back", "the branch is in doubt and gets the same decision again", "the branch is settled; the decision comes again and is acknowledged", []place{
		{"participant/kv/settle.go", `err := s.update(apply`},
		{"participant/mysql/commit.go", `return m.options.around(func() error { return m.finishNow(`},
		{"participant/postgres/batch.go", `err = s.options.around(func() error { return s.finishAll(`},
		{"participant/postgres/batch.go", `err = s.options.around(func() error { return conn.SendBatch(`},
		{"participant/postgres/settle.go", `err = s.options.around(`},
		{"participant/postgres/settle.go", `err := s.options.around(`},
	}},
	{"participant.fence.write", "a newer cluster, generation or term is recorded", "the next message brings it again", "older terms are refused",
		[]place{{"participant/store/journal.go", "return j.store.bind(func(tx *Tx) (participant.Binding, error) {\n\t\tif floor"}}},
	{"participant.forget.write", "finished branches are dropped with the floor", "they are asked about again", "a late Prepare of them is below the floor", []place{
		{"participant/store/journal.go", "return j.store.bind(func(tx *Tx) (participant.Binding, error) {\n\t\tb := tx"},
		{"participant/mysql/recovery.go", `err = m.write(`},
		{"participant/postgres/journal.go", `err := s.options.around(`},
	}},
	{"participant.name.write", "data are opened under a name for the first time", "they still have the former name, if any; it is given again", "they have the new name",
		[]place{{"participant/store/meta.go", `return s.putMeta(keyName`}}},
	{"participant.incarnation.write", "data that are new or were restored get an incarnation", "they have none, or still the old one; it is given again", "they vote when an operator has accepted it",
		[]place{{"participant/store/meta.go", `return s.putMeta(keyIncarnation`}}},
	{"participant.store.open", "a store is opened, and made if there is none", "the next start opens or makes it", "the store is as it was, or empty; an empty one gets its incarnation at the next start",
		[]place{{"participant/store/store.go", `if err := s.openPebble()`}}},
}

// atStart are the steps of a node that starts.
var atStart = []string{
	"snapshot.clear", "store.open", "store.drop", "identity.create", "identity.write", "peers.write", "file.rename",
}

// Points are all points, in the order of their names.
func Points() []Point {
	var list []Point
	for _, d := range durables {
		roles := nodeRoles
		switch part, thing, _ := strings.Cut(d.name, "."); {
		case part == "participant":
			roles = participantRoles
		case slices.Contains(atStart, thing):
			roles = starting
		}
		list = append(list,
			Point{d.name + ".before", Durable, roles, "before " + d.step, d.before},
			Point{d.name + ".after", Durable, roles, "after " + d.step, d.after})
	}
	for _, c := range append([]*Call{Hello, Verdict}, Calls...) {
		for s := range stages {
			if answer := s == ReturnBefore || s == ReturnAfter || s == AnswerBefore || s == AnswerAfter; c != Verdict || !answer {
				list = append(list, Point{c.At(s), Message, rolesOf(c.part(s)), c.About + ": " + meanings[s].at, meanings[s].holds})
			}
		}
	}
	slices.SortFunc(list, func(a, b Point) int { return strings.Compare(a.Name, b.Name) })
	return list
}

// meanings are what a crash at a stage of a call means.
var meanings = [stages]struct{ at, holds string }{
	{"the request is about to leave", "it is never sent; its receiver or another node makes the step after a timeout, or the sender repeats it"},
	{"the request has left", "it may be carried out, and its answer is lost; a repetition changes nothing more"},
	{"the answer has arrived and is not read yet", "what it says is so and is learned again by asking again"},
	{"the answer is known", "as if it had been lost: nothing rests on the memory of one process"},
	{"the request has arrived and is not read yet", "nothing was done"},
	{"the request is handed over to be carried out", "nothing was done that is durable"},
	{"the request is carried out and the answer is about to leave", "what was done is durable, and a repetition is told the same"},
	{"the answer has left", "what was answered stays so"},
}

// rolesOf are who can play a part in a message.
func rolesOf(part string) []string {
	switch part {
	case "node", "voter", "dialer", "listener":
		return nodeRoles
	case "candidate":
		return []string{"follower"}
	}
	return []string{part}
}
