package failpoint

import "strings"

// Call is a request between two processes and its response. It has one crash point per Stage.
type Call struct {
	// Method is the full name of a gRPC method, or empty for a message on a Raft connection.
	Method string
	// Forwarded is true for a call from one node to another, which has the hop header.
	Forwarded bool
	// From names the caller, To the receiver and Name the call in the names of the points.
	From, To, Name string
	// Description says what the call carries. It is a part of Point.Meaning.
	Description string
}

// Stage is a step of a call at the caller or the receiver.
type Stage int

// The stages: four at the caller, then four at the receiver.
const (
	SendBefore    Stage = iota // before the request is written to the socket
	SendAfter                  // after the request is written
	ReturnBefore               // the response has been read from the socket
	ReturnAfter                // the response is returned to the caller
	ReceiveBefore              // the request has been read from the socket
	ReceiveAfter               // the request is passed to its handler
	AnswerBefore               // before the response is written to the socket
	AnswerAfter                // after the response is written
	stages
)

// steps are the suffixes of the points' names, by stage.
var steps = [stages]string{"send.before", "send.after", "answer.before", "answer.after", "receive.before", "receive.after", "answer.before", "answer.after"}

// At returns the name of the point at stage s.
func (c *Call) At(s Stage) string { return c.part(s) + "." + c.Name + "." + steps[s] }

// part returns From or To, depending on where stage s happens.
func (c *Call) part(s Stage) string {
	if s >= ReceiveBefore {
		return c.To
	}
	return c.From
}

// Raft's calls.
var (
	Append    = &Call{From: "leader", To: "follower", Name: "append", Description: "log entries"}
	Heartbeat = &Call{From: "leader", To: "follower", Name: "heartbeat", Description: "heartbeat or commit index (append without entries)"}
	Vote      = &Call{From: "candidate", To: "voter", Name: "vote", Description: "vote request"}
	PreVote   = &Call{From: "candidate", To: "voter", Name: "prevote", Description: "pre-vote request"}
	Install   = &Call{From: "leader", To: "follower", Name: "install", Description: "snapshot for a lagging follower"}
	Succeed   = &Call{From: "leader", To: "follower", Name: "succeed", Description: "leadership transfer (TimeoutNow)"}
)

// A handshake has three frames: Hello, its response, and Verdict, which has no response.
var (
	Hello   = &Call{From: "dialer", To: "listener", Name: "hello", Description: "handshake between two nodes"}
	Verdict = &Call{From: "dialer", To: "listener", Name: "verdict", Description: "the dialer's verdict on a handshake"}
)

// library is the end of a call that runs in an application. It has no points; test/sim lets callers die.
const library = "library"

// Calls are the messages of the protocol.
var Calls = []*Call{
	{Method: "/concordat.v1.Participant/Prepare", From: "leader", To: "participant", Name: "prepare", Description: "Prepare of a branch"},
	{Method: "/concordat.v1.Participant/Commit", From: "leader", To: "participant", Name: "commit", Description: "Commit of a branch"},
	{Method: "/concordat.v1.Participant/Rollback", From: "leader", To: "participant", Name: "rollback", Description: "Rollback of a branch"},
	{Method: "/concordat.v1.Participant/SettleBatch", From: "leader", To: "participant", Name: "batch", Description: "decisions of a backlog"},
	{Method: "/concordat.v1.Participant/Describe", From: "leader", To: "participant", Name: "describe", Description: "query of a participant's identity"},
	{Method: "/concordat.v1.Coordinator/Outcomes", From: "participant", To: "node", Name: "inquiry", Description: "inquiry about branches in doubt or finished"},
	{Method: "/concordat.v1.Coordinator/Submit", From: "client", To: "node", Name: "submit", Description: "Submit of a transaction"},
	{Method: "/concordat.v1.Coordinator/Get", From: "client", To: "node", Name: "get", Description: "Get of a transaction"},
	{Method: "/concordat.v1.Coordinator/Abort", From: "client", To: "node", Name: "abort", Description: "Abort of a transaction"},
	{Method: "/concordat.v1.Coordinator/Submit", Forwarded: true, From: "follower", To: "leader", Name: "forward.submit", Description: "a client's Submit, forwarded"},
	{Method: "/concordat.v1.Coordinator/Get", Forwarded: true, From: "follower", To: "leader", Name: "forward.get", Description: "a client's Get, forwarded"},
	{Method: "/concordat.v1.Coordinator/Abort", Forwarded: true, From: "follower", To: "leader", Name: "forward.abort", Description: "a client's Abort, forwarded"},
	{Method: "/concordat.v1.Cluster/AddParticipant", From: "participant", To: "node", Name: "register", Description: "registration of a participant"},
	{Method: "/concordat.v1.Cluster/AddParticipant", Forwarded: true, From: "follower", To: "leader", Name: "forward.register", Description: "a registration, forwarded"},
	{Method: "/concordat.v1.Cluster/Announce", Forwarded: true, From: "follower", To: "leader", Name: "announce", Description: "announcement of a node's addresses"},
	{Method: "/concordat.v1.Participant/SettleApplications", From: "leader", To: "agent", Name: "settle", Description: "decisions of application branches"},
	{Method: "/concordat.v1.Coordinator/ApplicationOutcomes", From: "agent", To: "node", Name: "outcomes", Description: "inquiry about application branches or markers"},
	{Method: "/concordat.v1.Coordinator/ApplicationOutcomes", Forwarded: true, From: "follower", To: "leader", Name: "forward.outcomes", Description: "an agent's inquiry, forwarded"},
	{Method: "/concordat.v1.Coordinator/Release", From: library, To: "node", Name: "release", Description: "Release of a run"},
	{Method: "/concordat.v1.Coordinator/Release", Forwarded: true, From: "follower", To: "leader", Name: "forward.release", Description: "a caller's Release, forwarded"},
	Append, Heartbeat, Vote, PreVote, Install, Succeed,
}

// Exempt lists the methods that need no crash points.
var Exempt = []struct{ Method, Reason string }{
	{"/concordat.v1.Access/CreateToken", "operator command: log entries, covered by the log's points"},
	{"/concordat.v1.Access/GetPolicy", "a read"},
	{"/concordat.v1.Access/ListAudit", "a read"},
	{"/concordat.v1.Access/RecordAudit", "one log entry, covered by the log's points"},
	{"/concordat.v1.Access/Reinstate", "operator command: log entries, covered by the log's points"},
	{"/concordat.v1.Access/Revoke", "operator command: log entries, covered by the log's points"},
	{"/concordat.v1.Access/RevokeToken", "operator command: log entries, covered by the log's points"},
	{"/concordat.v1.Access/SetGrant", "operator command: log entries, covered by the log's points"},
	{"/concordat.v1.Backups/Create", "a read"},
	{"/concordat.v1.Backups/CreatePoint", "a pause, and the calls of Stamp"},
	{"/concordat.v1.Cluster/Pause", "it changes only the leader's memory, and Resume fails if that is lost"},
	{"/concordat.v1.Cluster/Resume", "it changes only the leader's memory"},
	{"/concordat.v1.Cluster/ListAlerts", "a read"},
	{"/concordat.v1.Cluster/ListParticipants", "a read"},
	{"/concordat.v1.Cluster/ListPrepared", "a read"},
	{"/concordat.v1.Cluster/ListLostCommits", "a read"},
	{"/concordat.v1.Cluster/AcceptInstance", "operator command: the steps of any admission"},
	{"/concordat.v1.Cluster/AcknowledgeLostCommits", "operator command: one log entry, covered by the log's points"},
	{"/concordat.v1.Cluster/AcknowledgeClaim", "operator command: one log entry, covered by the log's points"},
	{"/concordat.v1.Cluster/RemoveParticipant", "operator command: one log entry, covered by the log's points"},
	{"/concordat.v1.Cluster/StateHash", "a read"},
	{"/concordat.v1.Cluster/Status", "a read"},
	{"/concordat.v1.Cluster/TransferLeadership", "operator command: covered by the points of Raft's messages"},
	{"/concordat.v1.Inspection/Details", "a read"},
	{"/concordat.v1.Inspection/NameStatistics", "a read"},
	{"/concordat.v1.Inspection/Sessions", "a read"},
	{"/concordat.v1.Inspection/Statistics", "a read"},
	{"/concordat.v1.Coordinator/Check", "a read, covered by the points of Get"},
	{"/concordat.v1.Coordinator/List", "a read"},
	{"/concordat.v1.Coordinator/ListReports", "a read"},
	{"/concordat.v1.Coordinator/Report", "it changes only the leader's memory, and may be lost"},
	{"/concordat.v1.Coordinator/ReportWaits", "it changes only the leader's memory, and the agent repeats it"},
	{"/concordat.v1.Coordinator/Resolve", "operator command: one log entry, covered by the log's points"},
	{"/concordat.v1.Coordinator/Retry", "operator command: it only wakes the driver"},
	{"/concordat.v1.Coordinator/Watch", "a read"},
	{"/concordat.v1.KV/Read", "a read"},
	{"/concordat.v1.KV/Scan", "a read"},
	{"/concordat.v1.Membership/AddMember", "log entries, covered by the log's points"},
	{"/concordat.v1.Membership/Bootstrap", "operator command: writes of node.json and the log, covered by their points"},
	{"/concordat.v1.Membership/RemoveMember", "operator command: log entries, covered by the log's points"},
	{"/concordat.v1.Participant/ListInstances", "a read"},
	{"/concordat.v1.Participant/CheckCommits", "only after a failover: it commits as Commit does, and a new leader repeats it"},
	{"/concordat.v1.Participant/Admit", "one atomic write to the participant's database, which the leader repeats"},
	{"/concordat.v1.Participant/Stamp", "one atomic write to the participant's database, which any leader undoes"},
	{"/concordat.v1.Participant/Census", "a read"},
	{"/concordat.v1.Participant/Diagnose", "a read"},
	{"/concordat.v1.Participant/ListPrepared", "a read"},
	{"/concordat.v1.Participant/ListMarkers", "a read"},
	{"/concordat.v1.Participant/ListSessions", "a read"},
}

// CallOf returns the Call of a method, or nil if it is in neither Calls nor Exempt. The points of an exempt
// method are logged but not listed by Points.
func CallOf(method string, forwarded bool) *Call {
	for _, c := range Calls {
		if c.Method == method && c.Forwarded == forwarded {
			return c
		}
	}
	known := !strings.HasPrefix(method, "/concordat.") // health and reflection are gRPC's own
	for _, e := range Exempt {
		known = known || e.Method == method
	}
	if !known {
		return nil
	}
	return &Call{Method: method, Forwarded: forwarded, From: "exempt-caller", To: "exempt", Name: strings.TrimPrefix(method, "/")}
}
