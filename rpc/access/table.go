package access

import (
	"slices"
	"strings"

	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	reflectionalphapb "google.golang.org/grpc/reflection/grpc_reflection_v1alpha"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// row says which roles may call a method. A role without a condition may not.
type row struct {
	Method                                              string // full gRPC name, or HTTP path
	Node, Participant, Client, Viewer, Operator, Backup *condition
	// Open methods need no identity.
	Open bool
	// NonMembers means that Node also applies to a node that has not joined yet, unless it is revoked.
	NonMembers bool
	// Audited methods run for an operator or a node only after the audit log has a record of the call.
	Audited bool
	// Frequent exempts the backup role from Audited. A job that runs every minute would displace the records of its backups.
	Frequent bool
	// CreatesLog means that no audit log exists before the method has succeeded. Its record is added then.
	CreatesLog bool
}

// table has a row for every method. After a change, run 'go test ./rpc/access -update' for docs/design/threats.md.
var table = []row{
	{Method: pb.Coordinator_Submit_FullMethodName, Client: grantedBranches, Operator: yes},
	{Method: pb.Coordinator_Release_FullMethodName, Client: grantedID, Operator: yes},
	{Method: pb.Coordinator_Report_FullMethodName, Client: grantedID, Operator: yes},
	{Method: pb.Coordinator_ListReports_FullMethodName, Client: filtered, Viewer: yes, Operator: yes},
	{Method: pb.Coordinator_Check_FullMethodName, Client: grantedID, Operator: yes},
	{Method: pb.Coordinator_Get_FullMethodName, Client: grantedID, Viewer: yes, Operator: yes},
	{Method: pb.Coordinator_List_FullMethodName, Client: filtered, Viewer: yes, Operator: yes},
	{Method: pb.Coordinator_Watch_FullMethodName, Client: filtered, Viewer: yes, Operator: yes},
	{Method: pb.Coordinator_Abort_FullMethodName, Client: grantedID, Operator: yes, Audited: true},
	{Method: pb.Coordinator_Resolve_FullMethodName, Operator: yes, Audited: true},
	{Method: pb.Coordinator_Retry_FullMethodName, Operator: yes, Audited: true},
	{Method: pb.Coordinator_Outcomes_FullMethodName, Participant: sameParticipant, Operator: yes},
	{Method: pb.Coordinator_ApplicationOutcomes_FullMethodName, Participant: sameParticipant},
	{Method: pb.Coordinator_ReportWaits_FullMethodName, Participant: sameParticipant},

	{Method: pb.Cluster_Status_FullMethodName, Node: yes, Participant: yes, Client: yes, Viewer: yes, Operator: yes, Backup: yes, NonMembers: true},
	{Method: pb.Cluster_StateHash_FullMethodName, Viewer: yes, Operator: yes},
	{Method: pb.Cluster_ListAlerts_FullMethodName, Node: yes, Client: filtered, Viewer: yes, Operator: yes},
	{Method: pb.Cluster_ListParticipants_FullMethodName, Participant: filtered, Client: filtered, Viewer: yes, Operator: yes},
	{Method: pb.Cluster_ListPrepared_FullMethodName, Operator: yes},
	{Method: pb.Cluster_AddParticipant_FullMethodName, Participant: addsOwnEndpoints, Operator: yes, Audited: true},
	{Method: pb.Cluster_RemoveParticipant_FullMethodName, Participant: removesOwnEndpoints, Operator: yes, Audited: true},
	{Method: pb.Cluster_AcknowledgeClaim_FullMethodName, Operator: yes, Audited: true},
	{Method: pb.Cluster_ListLostCommits_FullMethodName, Viewer: yes, Operator: yes},
	{Method: pb.Cluster_AcceptInstance_FullMethodName, Operator: yes, Audited: true},
	{Method: pb.Cluster_AcknowledgeLostCommits_FullMethodName, Operator: yes, Audited: true},
	{Method: pb.Cluster_Pause_FullMethodName, Client: grantedPause, Operator: yes, Backup: grantedPause, Audited: true, Frequent: true},
	{Method: pb.Cluster_Resume_FullMethodName, Client: grantedPause, Operator: yes, Backup: grantedPause},
	{Method: pb.Cluster_TransferLeadership_FullMethodName, Operator: yes, Audited: true},
	{Method: pb.Cluster_Announce_FullMethodName, Node: announcesItself},
	{Method: pb.Membership_Bootstrap_FullMethodName, Operator: yes, Audited: true, CreatesLog: true},
	{Method: pb.Membership_AddMember_FullMethodName, Node: addsItself, Audited: true, NonMembers: true},
	{Method: pb.Membership_RemoveMember_FullMethodName, Node: yes, Operator: yes, Audited: true},
	{Method: pb.Backups_Create_FullMethodName, Operator: yes, Backup: yes, Audited: true},
	{Method: pb.Backups_CreatePoint_FullMethodName, Operator: yes, Backup: grantedPause, Audited: true, Frequent: true},
	{Method: pb.Inspection_Statistics_FullMethodName, Viewer: yes, Operator: yes},
	{Method: pb.Inspection_Details_FullMethodName, Viewer: yes, Operator: yes},
	{Method: pb.Inspection_NameStatistics_FullMethodName, Viewer: yes, Operator: yes},
	{Method: pb.Inspection_Sessions_FullMethodName, Client: filtered, Viewer: filtered, Operator: yes},
	{Method: pb.Dev_CheckRollback_FullMethodName, Operator: yes, Audited: true},

	{Method: pb.Access_GetPolicy_FullMethodName, Node: yes, Participant: yes, Operator: yes},
	{Method: pb.Access_SetGrant_FullMethodName, Operator: yes, Audited: true},
	{Method: pb.Access_CreateToken_FullMethodName, Operator: yes, Audited: true},
	{Method: pb.Access_RevokeToken_FullMethodName, Operator: yes, Audited: true},
	{Method: pb.Access_Revoke_FullMethodName, Operator: yes, Audited: true},
	{Method: pb.Access_Reinstate_FullMethodName, Operator: yes, Audited: true},
	{Method: pb.Access_ListAudit_FullMethodName, Viewer: yes, Operator: yes},
	{Method: pb.Access_RecordAudit_FullMethodName, Node: ownRecord, NonMembers: true},

	{Method: pb.Participant_Prepare_FullMethodName, Node: yes},
	{Method: pb.Participant_Commit_FullMethodName, Node: yes},
	{Method: pb.Participant_Rollback_FullMethodName, Node: yes},
	{Method: pb.Participant_SettleBatch_FullMethodName, Node: yes},
	{Method: pb.Participant_SettleApplications_FullMethodName, Node: yes},
	{Method: pb.Participant_Describe_FullMethodName, Node: yes, Participant: sameParticipant, Viewer: yes, Operator: yes, NonMembers: true},
	{Method: pb.Participant_ListPrepared_FullMethodName, Node: yes},
	{Method: pb.Participant_ListMarkers_FullMethodName, Node: yes},
	{Method: pb.Participant_ListSessions_FullMethodName, Node: yes},
	{Method: pb.Participant_Census_FullMethodName, Operator: yes},
	{Method: pb.Participant_Diagnose_FullMethodName, Operator: yes},
	{Method: pb.Participant_ListInstances_FullMethodName, Node: yes},
	{Method: pb.Participant_CheckCommits_FullMethodName, Node: yes},
	{Method: pb.Participant_Admit_FullMethodName, Node: yes},
	{Method: pb.Participant_Stamp_FullMethodName, Node: yes},
	{Method: pb.KV_Read_FullMethodName, Client: grantedRead, Operator: yes},
	{Method: pb.KV_Scan_FullMethodName, Client: grantedRead, Operator: yes},

	{Method: pb.Calls_Carry_FullMethodName, Open: true}, // each multiplexed call is checked by its own row
	{Method: healthpb.Health_Check_FullMethodName, Open: true},
	{Method: healthpb.Health_List_FullMethodName, Open: true},
	{Method: healthpb.Health_Watch_FullMethodName, Open: true},
	{Method: reflectionpb.ServerReflection_ServerReflectionInfo_FullMethodName, Operator: yes},
	{Method: reflectionalphapb.ServerReflection_ServerReflectionInfo_FullMethodName, Operator: yes},

	{Method: "/", Open: true},
	{Method: "/openapi.json", Open: true},
	{Method: "/healthz", Open: true},
	{Method: "/readyz", Open: true},
	{Method: "/metrics", Viewer: yes, Operator: yes},
	{Method: ConsoleAPI, Viewer: yes, Operator: yes},
	{Method: profiles, Operator: yes},
}

// ConsoleAPI is the row of all requests of the web console. The calls that they cause are checked by their own rows.
const ConsoleAPI = "/console/api/"

// profiles stands for all paths that begin with it.
const profiles = "/debug/pprof/"

// condition restricts the requests of a role.
type condition struct {
	text  string // for errors and the documentation
	holds func(call) bool
}

// call is the input of authorize.
type call struct {
	*Caller
	request any // nil for a stream
	// participant is the participant that serves the call or, at a node, the one that the request names.
	participant string
}

var (
	yes = &condition{"yes", func(call) bool { return true }}
	// The handler of a filtered method omits what Caller.SeesID and Caller.SeesParticipant reject.
	filtered = &condition{"filtered", yes.holds}

	grantedID = when("granted ids", func(c call, r interface{ GetId() string }) bool { return c.SeesID(r.GetId()) })
	// The node generates a missing id with the caller's prefix.
	grantedBranches = when("granted ids and participants", func(c call, r *pb.SubmitRequest) bool {
		denied := func(b *pb.Branch) bool { return !includes(c.grant.Participants, b.GetParticipant()) }
		return (r.Id == nil || c.SeesID(r.GetId())) && !slices.ContainsFunc(r.GetBranches(), denied) &&
			c.grantsReceipts(r.GetReceipts()) && c.grantsReceipts(r.GetOwnReceipts())
	})
	grantedRead = &condition{"granted reads", func(c call) bool { return includes(c.grant.Read, c.participant) }}
	// Only the leader knows the participants of a restore point, so it asks Caller.MayPause about each one.
	grantedPause = &condition{"granted pauses", func(c call) bool { return c.grant != nil && len(c.grant.Pause) > 0 }}

	sameParticipant  = &condition{"itself", func(c call) bool { return c.participant == c.Name }}
	addsOwnEndpoints = when("its own endpoints", func(c call, r *pb.AddParticipantRequest) bool {
		return r.GetName() == c.Name && !r.GetAcceptIncarnation()
	})
	removesOwnEndpoints = when("its own endpoints", func(c call, r *pb.RemoveParticipantRequest) bool {
		return r.GetName() == c.Name && len(r.GetEndpoints()) > 0 && !r.GetGiveUp()
	})
	announcesItself = when("itself", func(c call, r *pb.AnnounceRequest) bool {
		return r.GetNode().GetId() == c.Name && c.certificate != nil // never forwarded
	})
	addsItself = when("itself", func(c call, r *pb.AddMemberRequest) bool { return r.GetNode() == c.Name })
	ownRecord  = when("its own records", func(c call, r *pb.AuditRecord) bool { return r.GetRecorder() == c.String() })
)

// grantsReceipts reports whether the grant includes the participants of all receipts.
func (c call) grantsReceipts(receipts []string) bool {
	return !slices.ContainsFunc(receipts, func(receipt string) bool {
		name, _, _ := strings.Cut(receipt, "=")
		return !includes(c.grant.Participants, name)
	})
}

// when returns a condition on requests of type R.
func when[R any](text string, holds func(call, R) bool) *condition {
	return &condition{text, func(c call) bool {
		r, ok := c.request.(R)
		return ok && holds(c, r)
	}}
}

var rows = func() map[string]*row {
	byMethod := map[string]*row{}
	for i := range table {
		byMethod[table[i].Method] = &table[i]
	}
	return byMethod
}()

// rowOf returns the row of a method. An unknown method gets a row that allows nothing.
func rowOf(method string) *row {
	if r := rows[method]; r != nil {
		return r
	}
	if strings.HasPrefix(method, profiles) {
		return rows[profiles]
	}
	return &row{Method: method}
}

// name returns the method as people write it, such as Coordinator.Submit.
func (r *row) name() string {
	if short, ok := strings.CutPrefix(r.Method, "/concordat.v1."); ok {
		return strings.ReplaceAll(short, "/", ".")
	}
	return r.Method
}

func (r *row) cell(role auth.Role) *condition {
	switch role {
	case auth.Node:
		return r.Node
	case auth.Participant:
		return r.Participant
	case auth.Client:
		return r.Client
	case auth.Viewer:
		return r.Viewer
	case auth.Operator:
		return r.Operator
	case auth.Backup:
		return r.Backup
	}
	return nil
}

// authorizeRole is the part of authorize that does not need the request.
func (r *row) authorizeRole(c *Caller) error {
	switch cell := r.cell(c.role); {
	case cell == nil:
		return rpc.Errorf(rpc.ReasonPermissionDenied, "%s has the role %s, which may not call %s", c, c.role, r.name())
	case cell == grantedPause && !cell.holds(call{Caller: c}):
		return rpc.Errorf(rpc.ReasonPermissionDenied, "%s may not pause commits; an operator can allow that with 'concordat access grant %s --pause NAME'", c, c)
	case cell != yes && c.lacksGrant():
		return rpc.Errorf(rpc.ReasonPermissionDenied, "%s has no grant; an operator can set one with 'concordat access grant %s --participant NAME'", c, c)
	}
	return nil
}

// authorize returns PERMISSION_DENIED unless the row allows the call.
func (r *row) authorize(c call) error {
	if err := r.authorizeRole(c.Caller); err != nil {
		return err
	}
	switch cell := r.cell(c.role); {
	case cell.holds(c):
		return nil
	case c.role == auth.Client:
		return rpc.Errorf(rpc.ReasonPermissionDenied, "%s may call %s only for %s; its grant has the id prefix %q, the participants %v and the reads %v",
			c.Caller, r.name(), cell.text, c.grant.IDPrefix, c.grant.Participants, c.grant.Read)
	default:
		return rpc.Errorf(rpc.ReasonPermissionDenied, "%s may call %s only for %s", c.Caller, r.name(), cell.text)
	}
}
