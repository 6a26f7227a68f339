package security

import (
	"cmp"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// requests holds requests that meet the conditions for the owners: node/n1, participant/seats and client/shop.
// The other methods get an empty request.
var requests = map[string]string{
	"Coordinator.Submit":              `{"id":"shop-1","branches":[{"participant":"seats","payload":""}]}`,
	"Coordinator.Check":               `{"id":"shop-1"}`,
	"Coordinator.Release":             `{"id":"shop-1"}`,
	"Coordinator.Report":              `{"id":"shop-1"}`,
	"Coordinator.Get":                 `{"id":"shop-1"}`,
	"Coordinator.Abort":               `{"id":"shop-1"}`,
	"Coordinator.Outcomes":            `{"participant":"seats"}`,
	"Coordinator.ApplicationOutcomes": `{"participant":"seats"}`,
	"Coordinator.ReportWaits":         `{"participant":"seats"}`,
	"Cluster.AddParticipant":          `{"name":"seats"}`,
	"Cluster.RemoveParticipant":       `{"name":"seats","endpoints":["unused:1"]}`,
	"Cluster.TransferLeadership":      `{"from":"unknown"}`,
	"Cluster.Announce":                `{"node":{"id":"n1"}}`,
	"Membership.AddMember":            `{"node":"n1"}`,
	"Access.RecordAudit":              `{"recorder":"OWNER","method":"Participant.Test"}`,
	"KV.Read":                         `{"participant":"seats"}`,
	"KV.Scan":                         `{"participant":"seats"}`,
	"Participant.Describe":            `{"fence":{"participant":"seats"}}`,
}

var owners = map[auth.Role]string{auth.Node: "node/n1", auth.Participant: "participant/seats", auth.Client: "client/shop", auth.Backup: "backup/b"}

// caller is one column of the matrix.
type caller struct {
	name        string
	id          auth.Identity // zero if the credential is invalid
	certificate *auth.Credentials
	token       string
	transport   *http.Transport
}

// The verdicts of a server.
const (
	passed   = "passed"          // the handler ran, with any result
	denied   = "denied"          // PERMISSION_DENIED or 403
	unknown  = "unauthenticated" // UNAUTHENTICATED or 401
	rejected = "rejected"        // by TLS
)

// noVerdict is in the error of a server that needs the leader's policy to decide, and did not get it in time.
const noVerdict = "cannot get the grants"

// matrix compares the servers with the table in the documentation.
type matrix struct {
	env
	table   map[string][]string // the cells of each method, in the order of auth.Roles
	callers []caller
	counts  map[string]int // by verdict
}

// Every method, route and page of a leader, a follower and a participant, with every kind of credential.
func TestAccessMatrix(t *testing.T) {
	metrics := cluster.Network(t) + "1:7401"
	m := &matrix{table: map[string][]string{}, counts: map[string]int{}, env: newEnv(t, localcluster.Config{
		Participants: []string{"seats"}, ServerArgs: []string{"--pprof", "--wan"}, ParticipantArgs: []string{"--metrics-listen", metrics},
	})}
	text, err := os.ReadFile("../../docs/design/threats.md")
	m.must(text, err)
	for line := range strings.Lines(string(text)) {
		if cells := strings.Split(line, " | "); len(cells) == len(auth.Roles)+2 {
			for method := range strings.SplitSeq(cells[0], ", ") {
				m.table[strings.Trim(method, "| `")] = cells[1:]
			}
		}
	}
	m.addCallers()
	for _, address := range []string{m.MustLead().RPC, m.Follower().RPC, m.Participants["seats"].Endpoint} {
		m.checkGRPC(address)
	}
	node := m.URL(m.Follower())
	m.checkRoutes(node)
	for _, page := range []string{"/", "/openapi.json", "/healthz", "/readyz", "/metrics", "/debug/pprof/"} {
		m.checkHTTP(page, "GET", node+page, "")
	}
	m.checkHTTP("/console/api/", "GET", node+"/console/api/audit", "")
	m.checkHTTP("/debug/pprof/", "GET", node+"/debug/pprof/goroutine", "")
	m.checkHTTP("/metrics", "GET", "https://"+metrics+"/metrics", "")
	m.checkHTTP("/healthz", "GET", "https://"+metrics+"/healthz", "")
	t.Logf("%d callers: %v", len(m.callers), m.counts)
}

func (m *matrix) addCallers() {
	short, err := m.Client.CreateToken(m.ctx(), &pb.CreateTokenRequest{Identity: "operator/ann", Lifetime: durationpb.New(time.Second)})
	m.must(short, err)
	m.must(m.Client.SetGrant(m.ctx(), &pb.Grant{Identity: "client/bank", Participants: []string{"payments"}, IdPrefix: "bank-"}))
	m.must(m.Client.SetGrant(m.ctx(), &pb.Grant{Identity: "backup/b", Pause: []string{"seats"}}))
	for _, name := range strings.Fields("node/n1 node/n2 participant/seats participant/payments client/shop client/bank client/ungranted viewer/v operator/ann backup/b") {
		id, _ := auth.ParseIdentity(name)
		m.callers = append(m.callers, caller{name: name, id: id, certificate: certs.For(id)})
		if id.Role != auth.Node && id.Role != auth.Participant && id.Role != auth.Backup {
			m.callers = append(m.callers, caller{name: "token of " + name, id: id, token: m.token(id)})
		}
	}
	ann := auth.Operator.Named("ann")
	bob := auth.Operator.Named("bob")
	eve := auth.Operator.Named("eve")
	issue := func(open func() (*auth.CA, error), validity time.Duration) *auth.Credentials {
		ca, err := open()
		m.must(ca, err)
		c, err := ca.Issue(auth.Request{Identity: ann, Validity: validity})
		m.must(c, err)
		return c
	}
	stolen := certs.For(ann)
	leaked := m.token(ann)
	m.callers = append(m.callers,
		caller{name: "lowered operator", id: auth.Viewer.Named("bob"), certificate: certs.For(bob)},
		caller{name: "no certificate"},
		caller{name: "foreign CA", certificate: issue(auth.NewCA, time.Hour)},
		caller{name: "expired certificate", certificate: issue(certs.Directory().CA, -time.Second)},
		caller{name: "revoked certificate", certificate: stolen},
		caller{name: "revoked identity", certificate: certs.For(eve)},
		caller{name: "token of a revoked identity", token: m.token(eve)},
		caller{name: "revoked token", token: leaked},
		caller{name: "expired token", token: short.GetSecret()})
	for i, c := range m.callers {
		m.callers[i].transport = m.transport(c.certificate)
	}
	m.must(m.Client.SetGrant(m.ctx(), &pb.Grant{Identity: bob.String(), Role: "viewer"}))
	m.must(m.Client.RevokeToken(m.ctx(), &pb.RevokeTokenRequest{Id: leaked}))
	m.must(m.Client.Revoke(m.ctx(), &pb.Revocation{Identity: eve.String()}))
	m.revoke(stolen)
	eventually.True(m.T, "the token has expired", func() bool { return time.Now().After(short.GetToken().GetExpiresAt().AsTime()) })
}

// check asks until it gets a verdict, and compares that with the table.
func (m *matrix) check(method, where string, c caller, ask func() string) {
	var got string
	eventually.True(m.T, where+" gets the policy", func() bool { got = ask(); return got != noVerdict })
	cells := m.table[method]
	want := denied
	if cells == nil {
		m.T.Fatalf("%s is served and has no row", method)
	}
	switch cell := cells[max(0, slices.Index(auth.Roles, c.id.Role))]; {
	case c.id.Role == "" && !strings.HasPrefix(where, "https:"):
		if want = unknown; c.certificate == nil {
			want = rejected
		}
	case cell == "open":
		want = passed
	case c.id.Role == "":
		want = unknown
	case cell == "yes", cell == "filtered" && c.id.Name != "ungranted", cell != "-" && c.id.String() == owners[c.id.Role]:
		want = passed
	}
	if m.counts[got]++; got != want {
		m.T.Errorf("%s at %s, %s: %s, want %s", method, where, c.name, got, want)
	}
}

// served returns the methods that the server lists by reflection, by their names in the table.
func (m *matrix) served(address string) map[string]protoreflect.MethodDescriptor {
	stream, err := reflectionpb.NewServerReflectionClient(m.dial(address, certs.For(auth.Admin))).ServerReflectionInfo(m.ctx())
	m.must(stream, err)
	m.must(nil, stream.Send(&reflectionpb.ServerReflectionRequest{MessageRequest: &reflectionpb.ServerReflectionRequest_ListServices{}}))
	resp, err := stream.Recv()
	m.must(resp, err)
	found := map[string]protoreflect.MethodDescriptor{}
	for _, service := range resp.GetListServicesResponse().GetService() {
		d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(service.GetName()))
		m.must(d, err)
		for methods, i := d.(protoreflect.ServiceDescriptor).Methods(), 0; i < methods.Len(); i++ {
			name, ours := strings.CutPrefix(string(methods.Get(i).FullName()), "concordat.v1.")
			if !ours {
				name = pathOf(methods.Get(i))
			}
			found[name] = methods.Get(i)
		}
	}
	return found
}

func pathOf(d protoreflect.MethodDescriptor) string {
	return "/" + string(d.Parent().FullName()) + "/" + string(d.Name())
}

func (m *matrix) checkGRPC(address string) {
	methods := m.served(address)
	for _, c := range m.callers {
		if c.token != "" {
			continue
		}
		stock, err := grpc.NewClient(address, grpc.WithTransportCredentials(credentials.NewTLS(presenting(c.certificate))))
		m.must(stock, err)
		conns := map[string]grpc.ClientConnInterface{address: stock}
		if c.id.Role != "" {
			conns[address+" multiplexed"] = multiplexed{m.dial(address, c.certificate)}
		}
		for where, conn := range conns {
			for name, d := range methods {
				if strings.HasPrefix(name, "Participant.") && requests[name] == "" && address != m.Participants["seats"].Endpoint && c.name == owners[auth.Participant] {
					continue // a node does not implement the method, and an empty request names no participant
				}
				m.check(name, where, c, func() string { return m.call(conn, d, strings.ReplaceAll(requests[name], "OWNER", owners[c.id.Role])) })
			}
		}
		_ = stock.Close()
	}
}

func (m *matrix) call(conn grpc.ClientConnInterface, d protoreflect.MethodDescriptor, request string) (verdict string) {
	ctx, cancel := context.WithTimeout(context.Background(), cluster.Patience)
	defer cancel()
	req, resp := dynamicpb.NewMessage(d.Input()), dynamicpb.NewMessage(d.Output())
	m.must(nil, protojson.Unmarshal([]byte(cmp.Or(request, "{}")), req))
	var stream grpc.ClientStream
	var err error
	if !d.IsStreamingServer() {
		err = conn.Invoke(ctx, pathOf(d), req, resp)
	} else if stream, err = conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, pathOf(d)); err == nil {
		_ = stream.SendMsg(req) // RecvMsg returns the error
		if err = stream.RecvMsg(resp); err == io.EOF {
			err = nil
		}
	}
	if err != nil && strings.Contains(err.Error(), noVerdict) {
		return noVerdict
	}
	switch rpc.ReasonOf(err) {
	case rpc.ReasonPermissionDenied:
		return denied
	case rpc.ReasonUnauthenticated:
		return unknown
	case rpc.ReasonConnectionLost:
		return rejected
	case rpc.ReasonDeadline, rpc.ReasonInternal:
		return err.Error()
	}
	return passed
}

// checkRoutes checks the routes of the OpenAPI description, whose operation ids begin with the name of the method.
func (m *matrix) checkRoutes(node string) {
	var spec struct {
		Paths map[string]map[string]struct{ OperationID string }
	}
	m.must(nil, json.Unmarshal([]byte(m.send("", "GET", "/openapi.json", "").Body), &spec))
	fill := strings.NewReplacer("{id}", "shop-1", "{name}", "seats?endpoints=unused:1", "{participant}", "seats")
	for path, operations := range spec.Paths {
		for verb, operation := range operations {
			method := operation.OperationID
			longest := 0
			body := ""
			for name := range m.table {
				service, short, _ := strings.Cut(name, ".")
				if service != "Participant" && strings.HasPrefix(operation.OperationID, short) && len(short) > longest {
					method = name
					longest = len(short)
				}
			}
			if verb == "post" {
				if body = requests[method]; body == "" || strings.Contains(path, "{") {
					body = "{}"
				}
			}
			m.checkHTTP(method, strings.ToUpper(verb), node+fill.Replace(path), body)
		}
	}
}

func (m *matrix) checkHTTP(method, verb, url, body string) {
	verdicts := map[int]string{http.StatusUnauthorized: unknown, http.StatusForbidden: denied, http.StatusInternalServerError: "500"}
	for _, c := range m.callers {
		m.check(method, url, c, func() string {
			// The gateway must not pass the forged header on.
			resp, err := m.open(c.transport, c.token, verb, url, body, "Concordat-Caller", "operator/ann certificate:1 99999999999999")
			if err != nil {
				return rejected
			}
			defer resp.Body.Close()
			if resp.ContentLength >= 0 { // not a stream, so the connection can be reused
				if text, _ := io.ReadAll(resp.Body); strings.Contains(string(text), noVerdict) {
					return noVerdict
				}
			}
			return cmp.Or(verdicts[resp.StatusCode], passed)
		})
	}
}
