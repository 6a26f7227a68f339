package inprocess

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// The access checks that a node's handlers make themselves. Package access checks the role, and test/security its table.

// grant returns a connection with the identity of a new grant.
func (env *testEnv) grant(g *pb.Grant) *rpc.Conn {
	env.t.Helper()
	env.must(errorOf(env.client.SetGrant(env.ctx(), g)))
	id, err := auth.ParseIdentity(g.GetIdentity())
	env.must(err)
	return env.connectAs(id)
}

func TestChangesOfThePolicyThatAreRefused(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		env.grant(&pb.Grant{Identity: "client/shop", IdPrefix: "shop-"})
		env.must(errorOf(env.client.Revoke(env.ctx(), &pb.Revocation{Serial: "ab"})))
		before, err := env.client.GetPolicy(env.ctx(), &pb.GetPolicyRequest{})
		env.must(err)

		seats := []string{"seats"}
		for method, requests := range map[string][]proto.Message{
			pb.Access_SetGrant_FullMethodName: {
				&pb.Grant{Identity: "client/other", IdPrefix: "shop-2"},
				&pb.Grant{Identity: "client/other", IdPrefix: "sh"},
				&pb.Grant{Identity: "client/other", IdPrefix: "other-", AllIds: true},
				&pb.Grant{Identity: "client/other", IdPrefix: "a:b"},
				&pb.Grant{Identity: "client/other", IdPrefix: strings.Repeat("a", 13)},
				&pb.Grant{Identity: "client/other", Participants: []string{"Seats"}},
				&pb.Grant{Identity: "client/other", Role: "viewer"},
				&pb.Grant{Identity: "backup/other", Role: "client"},
				&pb.Grant{Identity: "backup/other", Participants: seats},
				&pb.Grant{Identity: "operator/other", Role: "node"},
				&pb.Grant{Identity: "operator/other", Read: seats}, // it would seem to restrict the operator
				&pb.Grant{Identity: "operator/other", IdPrefix: "other-"},
				&pb.Grant{Identity: "operator/other", AllIds: true},
				&pb.Grant{Identity: "operator/other", Role: "viewer", Pause: seats},
				&pb.Grant{Identity: "node/n1"},
				&pb.Grant{Identity: auth.Admin.String(), Role: "viewer"},
			},
			pb.Access_CreateToken_FullMethodName: {
				&pb.CreateTokenRequest{Identity: "node/n1"},
				&pb.CreateTokenRequest{Identity: "participant/seats"},
				&pb.CreateTokenRequest{Identity: "viewer/"},
				&pb.CreateTokenRequest{Identity: "viewer/ann", Lifetime: durationpb.New(0)},
				&pb.CreateTokenRequest{Identity: "viewer/ann", Lifetime: durationpb.New(11 * 365 * 24 * time.Hour)},
			},
			pb.Access_RevokeToken_FullMethodName: {&pb.RevokeTokenRequest{Id: "unknown"}},
			pb.Access_Revoke_FullMethodName: {
				&pb.Revocation{Identity: auth.Admin.String()},
				&pb.Revocation{Identity: "node/n1"},
				&pb.Revocation{Identity: "viewer/ann", Serial: "cd"},
				&pb.Revocation{Identity: "ann"},
				&pb.Revocation{Serial: "xy"},
				&pb.Revocation{Serial: "0"},
			},
			pb.Access_Reinstate_FullMethodName: {&pb.Revocation{Serial: "ab"}, &pb.Revocation{Identity: "viewer/ann"}},
		} {
			for _, req := range requests {
				if err := env.members[0].conn.Invoke(env.ctx(), method, req, &emptypb.Empty{}); err == nil || !rpc.FromError(err).Definite() {
					t.Errorf("%s(%v): got %v", method, req, err)
				}
			}
		}
		if after, err := env.client.GetPolicy(env.ctx(), &pb.GetPolicyRequest{}); !proto.Equal(before, after) {
			t.Errorf("the policy is now %v, %v", after, err)
		}
	})
}

// A full policy must not prevent a revocation.
func TestRevocationsHaveAReserve(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		grant := func(name string, bytes int) error {
			return errorOf(env.client.SetGrant(env.ctx(), &pb.Grant{Identity: "client/" + name, Read: slices.Repeat([]string{strings.Repeat("p", 62)}, bytes/64)}))
		}
		for i := range 55 {
			env.must(grant(fmt.Sprintf("c%02d", i), 4096))
		}
		env.wantError(grant("more", 4096), rpc.ReasonConflictingState, "limit")
		for i := range 40 {
			env.must(errorOf(env.client.Revoke(env.ctx(), &pb.Revocation{Identity: fmt.Sprintf("viewer/%064d", i)})))
		}
	})
}

// The client of one tenant gets nothing about another's transactions and participants.
func TestResponsesAreFilteredForAClient(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "own", "secret")
		conn := env.grant(&pb.Grant{Identity: "client/shop", Participants: []string{"own"}})
		for name, p := range env.participants {
			p.on(commit, func(context.Context, func() error) error { return errAgent })
			env.mustCommit(request("secret-"+name, pb.Wait_DECIDED, branch(name, add("x", 1))))
		}
		env.mustCommit(request("shop-1", pb.Wait_DECIDED, branch("own", add("y", 1))))
		env.must(env.report(env.coordinator(0), "secret-report", &pb.Report{Name: "secret"}))
		env.awaitAlert("undelivered", "own")
		env.awaitAlert("undelivered", "secret")

		check := func(resp proto.Message, err error) {
			t.Helper()
			if text := fmt.Sprint(resp); err != nil || strings.Contains(text, "secret") {
				t.Errorf("%T: %s, %v", resp, text, err)
			}
		}
		coordinator, nodes := pb.NewCoordinatorClient(conn), pb.NewClusterClient(conn)
		check(coordinator.List(env.ctx(), &pb.ListRequest{}))
		check(coordinator.ListReports(env.ctx(), &pb.ListReportsRequest{}))
		check(nodes.Status(env.ctx(), &pb.StatusRequest{}))
		check(nodes.ListAlerts(env.ctx(), &pb.ListAlertsRequest{}))
		check(nodes.ListParticipants(env.ctx(), &pb.ListParticipantsRequest{}))

		watch, err := coordinator.Watch(env.ctx(), &pb.WatchRequest{Existing: true})
		env.must(err)
		for range 2 { // its own transaction, and a bookmark
			check(watch.Recv())
		}

		env.step("after a restore, it does not learn who is silent", func() {
			env.takeBackup()()
			_, err := pb.NewCoordinatorClient(env.connectAs(auth.Client.Named("shop"))).Get(env.ctx(), &pb.GetRequest{Id: "shop-2"})
			if e := env.wantError(err, rpc.ReasonMayHaveCommitted, "own"); strings.Contains(e.Error(), "secret") {
				t.Error(e)
			}
		})
	})
}

func TestViewerGetsNoDetailsOfTheInstallation(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.participants["bank"].describeAs(func(d *pb.DescribeResponse) {
			d.DatabaseUnreachable = true
			d.DatabaseProblem = "no route to db.internal"
		})
		env.awaitAlert("database_down", "bank")

		for id, sees := range map[auth.Identity]bool{auth.Admin: true, auth.Viewer.Named("ann"): false} {
			conn := env.connectAs(id)
			alerts, err := pb.NewClusterClient(conn).ListAlerts(env.ctx(), &pb.ListAlertsRequest{})
			env.must(err)
			statistics, err := pb.NewInspectionClient(conn).Statistics(env.ctx(), &pb.StatisticsRequest{})
			env.must(err)
			if strings.Contains(alerts.String(), "db.internal") != sees || (len(statistics.GetTrusts()) > 0) != sees || statistics.GetOperator() != sees {
				t.Errorf("%s gets %v and %v", id, alerts, statistics)
			}
		}
	})
}

// A client releases its own run, and lists receipts of participants that it may not use.
func TestReleaseRollsBackOnlyAtGrantedParticipants(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		client := pb.NewCoordinatorClient(env.grant(&pb.Grant{Identity: "client/app", Participants: []string{"bank", "seats"}}))
		r := env.begin("app-1", "bank")
		receipts := append(r.receipts, env.forgeReceipt("shop", r.id, r.run), env.forgeReceipt("seats", r.id, r.run))
		env.must(errorOf(client.Release(env.ctx(), &pb.ReleaseRequest{Id: r.id, Run: r.run, Since: &r.since, Receipts: receipts})))
		env.await(appdb.RolledBack, r.receipts...)
		if shop, seats := env.participants["shop"].batches.Load(), env.participants["seats"].batches.Load(); shop+seats > 0 {
			t.Errorf("shop has received %d decisions, and seats %d", shop, seats)
		}
	})
}

// A node that has a certificate but is no member can only complete a record that it has begun.
func TestAuditRecordOfANonMember(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		stranger := pb.NewAccessClient(env.connectAs(auth.Node.Named("n9")))
		record := func(id, result string) error {
			return errorOf(stranger.RecordAudit(env.ctx(), &pb.AuditRecord{Id: id, Recorder: "node/n9", Result: result}))
		}
		for id, recorder := range map[string]string{"own": "node/n9", "foreign": "node/n1"} {
			env.propose(&fsmpb.Command{Kind: &fsmpb.Command_Audit{Audit: &fsmpb.Audit{Id: id, Recorder: recorder}}})
		}

		for _, id := range []string{"new", "foreign"} {
			if err := record(id, "OK"); !strings.Contains(fmt.Sprint(err), "not a member") {
				t.Errorf("a %s record: got %v", id, err)
			}
		}
		env.wantNoLogEntries(func() { env.must(record("own", "")) })
		env.must(record("own", "OK"))
		env.wantNoLogEntries(func() { env.must(record("own", "again")) })
	})
}

// The HTTP port checks every page and route before it serves it.
func TestHTTPNeedsAnIdentity(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{node: func(c *node.Config) { c.Profiling = true }})
		for _, path := range []string{"/metrics", "/debug/pprof/", "/v1/transactions", "/v1/transactions:watch", "/console/api/alerts"} {
			req, err := http.NewRequestWithContext(env.ctx(), http.MethodGet, "https://"+env.members[0].cfg.HTTPAdvertise+path, nil)
			env.must(err)
			req.Header.Set("Authorization", "Bearer guess")
			resp, err := env.http.Do(req)
			env.must(err)
			env.must(resp.Body.Close())
			if resp.StatusCode != http.StatusUnauthorized {
				t.Errorf("%s: %s", path, resp.Status)
			}
		}
	})
}

// Without access control anybody could create a token, which would stay valid after a restart with TLS.
func TestInsecureNodeKeepsItsPolicy(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		env.crashNodes()
		env.members[0].cfg.Credentials = nil
		env.startNodes()
		env.leader()

		conn, err := rpc.Dial(env.members[0].address, rpc.WithCredentials(nil), rpc.WithDialer(env.network.dialDirectly))
		env.must(err)
		defer conn.Close()
		env.wantError(errorOf(pb.NewAccessClient(conn).CreateToken(env.ctx(), &pb.CreateTokenRequest{Identity: "operator/eve"})), rpc.ReasonConflictingState, "--insecure")
	})
}

func TestGrantLowersAnOperator(t *testing.T) {
	forEachCase(t, map[string]auth.Role{"to a viewer": auth.Viewer, "to a client": auth.Client}, func(t *testing.T, role auth.Role) {
		env := newEnv(t, options{})
		ann := pb.NewAccessClient(env.grant(&pb.Grant{Identity: "operator/ann", Role: string(role)}))
		env.wantError(errorOf(ann.CreateToken(env.ctx(), &pb.CreateTokenRequest{Identity: "operator/eve"})), rpc.ReasonPermissionDenied)
	})
}

// A grant that names no prefix must not let a client see every id, or none.
func TestClientGetsItsNameAsPrefix(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		for _, g := range []*pb.Grant{{Identity: "client/shop", Read: []string{"seats"}}, {Identity: "operator/ann", Role: "client"}} {
			_, name, _ := strings.Cut(g.GetIdentity(), "/")
			if got, err := env.client.SetGrant(env.ctx(), g); got.GetIdPrefix() != name+"-" {
				t.Errorf("got %v, %v", got, err)
			}
		}
	})
}

// A process that knows an older version of the policy gets the whole policy, and with it the revocations.
func TestOutdatedPolicyIsReplaced(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		old, err := env.client.GetPolicy(env.ctx(), &pb.GetPolicyRequest{})
		env.must(err)
		env.must(errorOf(env.client.Revoke(env.ctx(), &pb.Revocation{Identity: "viewer/ann"})))
		if p, err := env.client.GetPolicy(env.ctx(), &pb.GetPolicyRequest{KnownVersion: new(old.GetVersion())}); len(p.GetRevoked()) != 1 {
			t.Errorf("got %v, %v", p, err)
		}
	})
}
