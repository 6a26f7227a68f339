package security

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/tls"
	"flag"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

var (
	window  = flag.Duration("floods", 0, "measure the cluster under each flood for this long")
	rounds  = flag.Int("rounds", 9, "how often each flood is measured")
	callers = flag.Int("callers", 64, "concurrent transactions of the normal client")
)

// floodVariable makes the test binary the attacker of the named flood.
const floodVariable = "SECURITY_TEST_FLOOD"

// flood keeps count connections to address open until ctx is done, and passes each to use.
func (a attacker) flood(ctx context.Context, address string, count int, use func(net.Conn)) {
	for range count {
		go func() {
			for ctx.Err() == nil {
				connCtx, disconnect := context.WithCancel(ctx)
				if conn, err := a.dial(connCtx, address); err == nil {
					use(conn)
				} else {
					<-time.After(time.Second) // the node is down
				}
				disconnect()
			}
		}()
	}
}

func get(path string, header ...string) string {
	return "GET " + path + " HTTP/1.1\r\nHost: localhost\r\n" + strings.Join(append(header, "\r\n"), "\r\n")
}

// repeatHTTP returns a function that repeats a request at full speed and counts the responses.
func repeatHTTP(request string, answered *atomic.Int64) func(net.Conn) {
	return func(conn net.Conn) {
		for r := bufio.NewReader(conn); ; answered.Add(1) {
			_, _ = io.WriteString(conn, request)
			resp, err := http.ReadResponse(r, nil)
			if err != nil {
				return
			}
			_, _ = io.Copy(io.Discard, resp.Body)
		}
	}
}

// read is the transaction of the attackers. It takes no lock that the normal client needs.
var read = cluster.Branch("seats", `{"op":"get","key":"k"}`)

// grpcOver returns a stock client that uses conn and buffers at most 64 KiB of an unread response.
func grpcOver(conn net.Conn) *grpc.ClientConn {
	return must(grpc.NewClient("passthrough:node", grpc.WithTransportCredentials(attacker{}.credentials()), grpc.WithStaticStreamWindowSize(64<<10),
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return conn, nil })))
}

// repeatCalls makes calls from many callers without any backoff, until the connection fails.
func repeatCalls(callers int, call func(context.Context, pb.CoordinatorClient) error) func(net.Conn) {
	return func(conn net.Conn) {
		client := grpcOver(conn)
		defer client.Close()
		var all sync.WaitGroup
		for range callers {
			all.Go(func() {
				for rpc.ReasonOf(call(context.Background(), pb.NewCoordinatorClient(client))) != rpc.ReasonConnectionLost && client.GetState() == connectivity.Ready {
					progress.Add(1)
				}
			})
		}
		all.Wait()
	}
}

func submitRead(ctx context.Context, c pb.CoordinatorClient) error {
	_, err := c.Submit(ctx, &pb.SubmitRequest{Branches: []*pb.Branch{read}})
	return err
}

// submitStuck submits a transaction for the participant stuck, which is paused.
func submitStuck(ctx context.Context, c pb.CoordinatorClient) error {
	_, err := c.Submit(ctx, &pb.SubmitRequest{Branches: []*pb.Branch{cluster.Branch("stuck", `{"op":"get","key":"k"}`)}, Timeout: durationpb.New(time.Minute)})
	return err
}

func abortUnknown(ctx context.Context, c pb.CoordinatorClient) error {
	_, err := c.Abort(ctx, &pb.AbortRequest{Id: rand.Text()})
	return err
}

func repeatIncompleteCalls(streams, size int) func(net.Conn) {
	return func(conn net.Conn) {
		client, err := http2Client(conn)
		if err != nil {
			return
		}
		var calls sync.WaitGroup
		for range streams {
			calls.Go(func() {
				for incompleteCall(client, pb.Coordinator_Submit_FullMethodName, size) == nil {
					progress.Add(1)
				}
			})
		}
		calls.Wait()
	}
}

// clientHello is the first message of a TLS handshake. To repeat it costs the attacker much less than the server.
var clientHello = sync.OnceValue(func() []byte {
	client, server := net.Pipe()
	defer server.Close()
	go tls.Client(client, holding(nil).tls).Handshake()
	hello := make([]byte, 16<<10)
	return hello[:must(server.Read(hello))]
})

func beginHandshake(conn net.Conn) {
	_, _ = conn.Write(clientHello())
	_, _ = conn.Read(make([]byte, 1))
}

// progress counts the connections of an attacker process and the responses that it got.
var progress atomic.Int64

type flood struct {
	name  string
	with  string // "tcp", "tls" without a certificate, or the "certificate" of mallory
	ports string
	count int // connections per port of each node; 167 make 500 for the cluster
	use   func(net.Conn)
}

var floods = []flood{
	{"silent connections", "tcp", "raft grpc http", 1000, silence},
	{"incomplete handshakes", "tcp", "raft grpc http", 500, func(c net.Conn) { beginHandshake(c); silence(c) }},
	{"handshakes", "tcp", "raft grpc http", 167, beginHandshake},
	{"health checks", "tls", "http", 500, repeatHTTP(get("/healthz"), &progress)},
	{"false tokens", "tls", "http", 500, repeatHTTP(get("/v1/cluster", "Authorization: Bearer cct_0_0"), &progress)},
	{"silent clients", "certificate", "grpc http", 500, silence},
	{"incomplete gRPC requests", "certificate", "grpc", 5, repeatIncompleteCalls(100, rpc.MaxRequestBytes)},
	{"incomplete HTTP requests", "certificate", "http", 900, func(c net.Conn) { incompletePost(c) }},
	{"status requests", "certificate", "http", 167, repeatHTTP(get("/v1/cluster"), &progress)},
	{"HTTP transactions", "certificate", "http", 167, repeatHTTP(post(len(cluster.Body("", read)))+cluster.Body("", read), &progress)},
	{"gRPC transactions", "certificate", "grpc", 167, repeatCalls(1, submitRead)},
	{"more calls than its share", "certificate", "grpc", 2, repeatCalls(750, submitRead)},
	{"transactions that never end", "certificate", "grpc", 2, repeatCalls(500, submitStuck)},
	{"aborts of unknown ids", "certificate", "grpc", 2, repeatCalls(100, abortUnknown)},
	{"unread gRPC responses", "certificate", "grpc", 5, unreadScans(100, false)},
	{"unread multiplexed responses", "certificate", "grpc", 5, unreadScans(100, true)},
	{"unread HTTP responses", "certificate", "http", 167, unreadPages},
	{"lists without a match", "certificate", "http", 500, repeatHTTP(get("/v1/transactions?participant=none"), &progress)},
	{"long lists", "certificate", "http", 500, repeatHTTP(get("/v1/transactions?limit=1000"), &progress)},
}

// attackerProcess floods the addresses until it is killed. Once it has opened all connections, it prints its
// progress ten times a second.
func attackerProcess(name string, addresses []string) {
	localcluster.ExitWithParent()
	f := floods[slices.IndexFunc(floods, func(f flood) bool { return f.name == name })]
	a := map[string]attacker{"tls": holding(nil), "certificate": holding(certs.For(mallory))}[f.with]
	var opened atomic.Int64
	for _, address := range addresses {
		a.flood(context.Background(), address, f.count, func(conn net.Conn) {
			if secured, ok := conn.(*tls.Conn); !ok || secured.Handshake() == nil {
				opened.Add(1)
				f.use(conn)
			}
		})
	}
	for range time.Tick(100 * time.Millisecond) {
		if opened.Load() >= int64(f.count*len(addresses)) {
			fmt.Printf("%d connections, %d responses\n", opened.Load(), progress.Load())
		}
	}
}

// load runs transactions until ctx is done, and counts the commits.
func (c target) load(ctx context.Context, callers int) *atomic.Int64 {
	commits := new(atomic.Int64)
	for caller := range callers {
		go func() {
			for i := 0; ctx.Err() == nil; i++ {
				branch := cluster.Branch("seats", fmt.Sprintf(`{"op":"put","key":"%d/%d","value":1}`, caller, i%100))
				if r, _ := c.Client.Submit(ctx, &pb.SubmitRequest{Branches: []*pb.Branch{branch}}); r.GetOutcome() == pb.Outcome_COMMIT {
					commits.Add(1)
				}
			}
		}()
	}
	return commits
}

// fill commits at least count transactions.
func (c target) fill(count int64) {
	ctx, stop := context.WithCancel(c.T.Context())
	defer stop()
	commits := c.load(ctx, 256)
	eventually.Within(c.T, 5*cluster.Patience, "the transactions have committed", func() bool { return commits.Load() >= count })
}

// throughput returns the commits per second of the normal client.
func (c target) throughput() float64 {
	ctx := cluster.Within(c.T, *window)
	commits := c.load(ctx, *callers)
	<-ctx.Done()
	return float64(commits.Load()) / window.Seconds()
}

// memory returns a field of /proc/PID/status in MiB.
func memory(n *localcluster.Node, field string) int {
	text := must(os.ReadFile(fmt.Sprintf("/proc/%d/status", n.PID())))
	return must(strconv.Atoi(string(regexp.MustCompile(field + `:\s*(\d+)`).FindSubmatch(text)[1]))) >> 10
}

// TestFloods attacks all three nodes at once from a process at nice 19. It needs an idle machine: 'make bench PARTS=floods'.
// A single round varies too much for a verdict, so the limits apply to the medians.
func TestFloods(t *testing.T) {
	if *window == 0 {
		t.Skip("set -floods")
	}
	for _, f := range floods {
		t.Run(f.name, func(t *testing.T) {
			var throughput, memory, failover []float64
			for round := range *rounds {
				passed := t.Run(fmt.Sprint(round), func(t *testing.T) {
					harm := f.measure(t)
					throughput = append(throughput, harm.throughput)
					memory = append(memory, float64(harm.memoryMiB))
					failover = append(failover, float64(harm.failover.Milliseconds()))
				})
				if !passed {
					return
				}
			}

			t.Logf("%s: median (worst): throughput %.2f (%.2f), memory +%.0f (%.0f) MiB, next commit %.0f (%.0f) ms after the kill", f.name,
				median(throughput), slices.Min(throughput), median(memory), slices.Max(memory), median(failover), slices.Max(failover))
			if median(throughput) < 0.5 || median(memory) >= 150 || median(failover) > 1000 {
				t.Error("want a throughput of at least 0.5, less than 150 MiB and at most 1000 ms")
			}
		})
	}
}

func median(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }

// harm is what a flood has done to a cluster in one round.
type harm struct {
	throughput float64       // of the normal client, as a share of its throughput just before the flood
	memoryMiB  int           // the growth of the node that grew most
	failover   time.Duration // from the kill of the leader to the next commit
}

// measure floods a new cluster, because the memory of an earlier round would hide the growth in this one.
func (f flood) measure(t *testing.T) (h harm) {
	c := f.newTarget(t)
	go func() { // keeps the cluster from being idle while the attacker connects
		for ; t.Context().Err() == nil; <-time.After(20 * time.Millisecond) {
			_, _ = c.Client.Submit(t.Context(), &pb.SubmitRequest{Branches: []*pb.Branch{read}})
		}
	}()

	normal := c.throughput()
	before := map[*localcluster.Node]int{}
	for _, n := range c.Nodes {
		before[n] = memory(n, "VmRSS")
	}

	attacker := f.attackerOf(c)
	c.Restart(attacker)
	defer c.Kill(attacker)
	report := func() string {
		return string(regexp.MustCompile(`.*responses\n$`).Find(must(os.ReadFile(attacker.Log))))
	}
	eventually.True(t, "the attacker has connected", func() bool { return report() != "" })

	h.throughput = c.throughput() / normal
	for _, n := range c.Nodes {
		h.memoryMiB = max(h.memoryMiB, memory(n, "VmHWM")-before[n])
	}

	dialed := time.Now()
	must(pb.NewClusterClient(c.as(auth.Admin).grpc(t, c.Nodes[0].RPC)).Status(c.ctx(), &pb.StatusRequest{}))
	t.Logf("a new stock gRPC client is served after %d ms", time.Since(dialed).Milliseconds())

	leader := c.MustLead()
	killed := time.Now()
	c.Kill(leader.Process)
	c.commit()
	h.failover = time.Since(killed)

	t.Logf("throughput %.2f of %.0f/s, memory +%d MiB, next commit %d ms after the kill; attacker: %s",
		h.throughput, normal, h.memoryMiB, h.failover.Milliseconds(), report())
	return h
}

// newTarget starts a cluster in the state that the flood exploits.
func (f flood) newTarget(t *testing.T) target {
	c := newTarget(t, localcluster.Config{Participants: []string{"stuck"}})
	switch {
	case f.name == "transactions that never end":
		if err := c.Participants["stuck"].Pause(); err != nil {
			t.Fatal(err)
		}
	case f.name == "lists without a match":
		c.fill(200_000)
	case strings.HasPrefix(f.name, "unread"):
		c.storeLargeValues()
	}
	return c
}

// attackerOf returns the process that runs attackerProcess. It is not started yet.
func (f flood) attackerOf(c target) *localcluster.Process {
	args := []string{"-n", "19", must(os.Executable())}
	for _, n := range c.Nodes {
		for port := range strings.FieldsSeq(f.ports) {
			args = append(args, map[string]string{"raft": n.Raft, "grpc": n.RPC, "http": n.HTTP}[port])
		}
	}
	return localcluster.NewProcess("attacker", "nice", c.T.TempDir(), args, []string{floodVariable + "=" + f.name})
}
