package gateway

import (
	"fmt"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/concordat-tx/concordat/rpc/pb"
)

const specPath = "/openapi.json"

// ConsolePath is the path of the web console.
const ConsolePath = "/console/"

// route maps an HTTP method and path to a gRPC method. Request fields come from the path and from the body of a
// POST, or otherwise from the query.
type route struct {
	method, path string
	rpc          string // /service/method
	summary      string
	bodyless     bool // the body of the POST may be empty

	// Set by newRoute.
	descriptor        protoreflect.MethodDescriptor
	request, response protoreflect.MessageType
	fromPath          []string // the fields that the path sets
	onlyInPath        []string // the fields that the query or the body must not set
	pattern           *regexp.Regexp
}

var routes = []*route{
	newRoute(route{method: "POST", path: "/v1/transactions", rpc: pb.Coordinator_Submit_FullMethodName, summary: "run a transaction"}),
	newRoute(route{method: "GET", path: "/v1/transactions", rpc: pb.Coordinator_List_FullMethodName, summary: "list transactions, page by page"}),
	newRoute(route{method: "GET", path: "/v1/transactions/{id}", rpc: pb.Coordinator_Get_FullMethodName, summary: "get a transaction"}),
	newRoute(route{method: "POST", path: "/v1/transactions/{id}:check", rpc: pb.Coordinator_Check_FullMethodName, summary: "ask whether an id is free, or wait for its outcome", bodyless: true}),
	newRoute(route{method: "POST", path: "/v1/transactions/{id}:abort", rpc: pb.Coordinator_Abort_FullMethodName, summary: "abort an undecided transaction", bodyless: true}),
	newRoute(route{method: "POST", path: "/v1/transactions/{id}:release", rpc: pb.Coordinator_Release_FullMethodName, summary: "roll back an interactive transaction"}),
	newRoute(route{method: "POST", path: "/v1/transactions/{id}:report", rpc: pb.Coordinator_Report_FullMethodName, summary: "report why an interactive transaction rolled back"}),
	newRoute(route{method: "POST", path: "/v1/transactions/{id}:resolve", rpc: pb.Coordinator_Resolve_FullMethodName, summary: "resolve a transaction manually"}),
	newRoute(route{method: "POST", path: "/v1/transactions/{id}:retry", rpc: pb.Coordinator_Retry_FullMethodName, summary: "retry a transaction's calls now", bodyless: true}),
	newRoute(route{method: "GET", path: "/v1/transactions:watch", rpc: pb.Coordinator_Watch_FullMethodName, summary: "stream state changes as server-sent events"}),
	newRoute(route{method: "GET", path: "/v1/reports", rpc: pb.Coordinator_ListReports_FullMethodName, summary: "list recent transactions"}),
	newRoute(route{method: "GET", path: "/v1/participants", rpc: pb.Cluster_ListParticipants_FullMethodName, summary: "list the participants"}),
	newRoute(route{method: "POST", path: "/v1/participants", rpc: pb.Cluster_AddParticipant_FullMethodName, summary: "register a participant, or change its endpoints"}),
	newRoute(route{method: "DELETE", path: "/v1/participants/{name}", rpc: pb.Cluster_RemoveParticipant_FullMethodName, summary: "drain and remove a participant"}),
	newRoute(route{method: "POST", path: "/v1/participants/{participant}:retry", rpc: pb.Coordinator_Retry_FullMethodName, summary: "retry the calls to a participant now", bodyless: true}),
	newRoute(route{method: "GET", path: "/v1/cluster", rpc: pb.Cluster_Status_FullMethodName, summary: "get this node's view of the cluster"}),
	newRoute(route{method: "POST", path: "/v1/cluster:transfer", rpc: pb.Cluster_TransferLeadership_FullMethodName, summary: "transfer the leadership to another node", bodyless: true}),
	newRoute(route{method: "POST", path: "/v1/cluster:pause", rpc: pb.Cluster_Pause_FullMethodName, summary: "hold back the commits of some participants"}),
	newRoute(route{method: "POST", path: "/v1/cluster:resume", rpc: pb.Cluster_Resume_FullMethodName, summary: "end a pause, and learn whether it has lasted"}),
	newRoute(route{method: "GET", path: "/v1/alerts", rpc: pb.Cluster_ListAlerts_FullMethodName, summary: "list the firing alerts"}),
	newRoute(route{method: "GET", path: "/v1/audit", rpc: pb.Access_ListAudit_FullMethodName, summary: "list the actions of operators"}),
}

// variable matches a path parameter such as {id}.
var variable = regexp.MustCompile(`\{([a-z]+)\}`)

// newRoute fills in the derived fields of r. It panics if the gRPC method does not exist.
func newRoute(r route) *route {
	name := protoreflect.FullName(strings.ReplaceAll(r.rpc[1:], "/", "."))
	found, err := protoregistry.GlobalFiles.FindDescriptorByName(name)
	if err != nil {
		panic(err)
	}
	r.descriptor = found.(protoreflect.MethodDescriptor)
	r.request, _ = protoregistry.GlobalTypes.FindMessageByName(r.descriptor.Input().FullName())
	r.response, _ = protoregistry.GlobalTypes.FindMessageByName(r.descriptor.Output().FullName())
	r.pattern = regexp.MustCompile("^" + variable.ReplaceAllString(r.path, "(?P<$1>[^/:]+)") + "$")
	r.fromPath = r.pattern.SubexpNames()[1:]
	r.onlyInPath = r.fromPath
	if r.rpc == pb.Coordinator_Retry_FullMethodName {
		r.onlyInPath = []string{"id", "participant"} // each of its two routes sets one
	}
	return &r
}

// findRoute returns the matching route and its path parameters or, if there is none, the HTTP methods that the
// path supports.
func findRoute(method, path string) (_ *route, variables map[string]string, others []string) {
	for _, r := range routes {
		values := r.pattern.FindStringSubmatch(path)
		switch {
		case values == nil:
		case r.method != method:
			others = append(others, r.method)
		default:
			variables = map[string]string{}
			for i, name := range r.fromPath {
				variables[name] = values[i+1]
			}
			return r, variables, nil
		}
	}
	slices.Sort(others)
	return nil, nil, others
}

// index serves the list of paths at /. It sends a browser to the console.
func (g *Gateway) index(w http.ResponseWriter, r *http.Request) {
	if r.Header.Get("Sec-Fetch-Dest") == "document" {
		http.Redirect(w, r, ConsolePath, http.StatusFound)
		return
	}
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	fmt.Fprint(w, "Concordat: this node's HTTP interface\n\n")
	for _, r := range routes {
		fmt.Fprintf(w, "%-7s%-38s%s\n", r.method, r.path, r.summary)
	}
	fmt.Fprintf(w, "%-7s%-38s%s\n", http.MethodGet, specPath, "get the OpenAPI description")
	fmt.Fprintf(w, "%-7s%-38s%s\n", http.MethodGet, ConsolePath, "open the web console")
	for _, path := range slices.Sorted(maps.Keys(g.cfg.Pages)) {
		fmt.Fprintf(w, "%-7s%s\n", http.MethodGet, path)
	}
}
