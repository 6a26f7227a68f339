// Package security attacks clusters of real processes on loopback. An attack that TLS and access control prevent
// must succeed with --insecure, which proves that the test performs it correctly.
//
// The files access*_test.go test roles, grants, tokens, revocation and the audit log.
package security

import (
	"context"
	"crypto/tls"
	"net"
	"os"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

func TestMain(m *testing.M) {
	if name := os.Getenv(floodVariable); name != "" {
		attackerProcess(name, os.Args[1:])
	}
	os.Exit(cluster.Main(m, cluster.Build()))
}

// mallory is a client that may use the participant seats.
var mallory = auth.Client.Named("mallory")

// target is a cluster with the participant seats.
type target struct {
	*cluster.Cluster
	insecure bool
}

func newTarget(t *testing.T, cfg localcluster.Config) target {
	cfg.Participants = append(cfg.Participants, "seats")
	c := target{cluster.Start(t, cfg), cfg.Insecure}
	if !c.insecure {
		must(c.Client.SetGrant(c.ctx(), &pb.Grant{Identity: mallory.String(), Participants: cfg.Participants, Read: cfg.Participants, AllIds: true}))
	}
	c.commit()
	return c
}

func inBothModes(t *testing.T, test func(t *testing.T, cfg localcluster.Config)) {
	t.Parallel()
	t.Run("insecure", func(t *testing.T) { test(t, localcluster.Config{Insecure: true}) })
	t.Run("default", func(t *testing.T) { test(t, localcluster.Config{}) })
}

// onBothTargets runs attacks in order on one new cluster for each mode.
func onBothTargets(t *testing.T, nodes int, attacks ...func(*testing.T, target)) {
	inBothModes(t, func(t *testing.T, cfg localcluster.Config) {
		cfg.Nodes = nodes
		c := newTarget(t, cfg)
		for _, attack := range attacks {
			attack(t, c)
		}
	})
}

func (c target) ctx() context.Context { return cluster.Within(c.T, cluster.Patience) }

func (c target) submit(ops string) (*pb.TransactionResponse, error) {
	return c.Client.Submit(c.ctx(), &pb.SubmitRequest{
		Branches: []*pb.Branch{cluster.Branch("seats", ops)}, Wait: pb.Wait_COMPLETED, Timeout: durationpb.New(time.Minute),
	})
}

// commit adds 1 to the key sold.
func (c target) commit() *pb.TransactionResponse {
	c.T.Helper()
	r, err := c.submit(`{"op":"add","key":"sold","delta":1}`)
	if r.GetOutcome() != pb.Outcome_COMMIT {
		c.T.Fatalf("a normal transaction failed: %v, %v", r, err)
	}
	return r
}

// attacker connects with its TLS configuration, or without TLS if that is nil.
type attacker struct{ tls *tls.Config }

// holding returns an attacker that accepts every server and presents c, unless it is nil.
func holding(c *auth.Credentials) attacker {
	config := &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2", "http/1.1", "concordat-raft"}}
	if c != nil {
		config.Certificates = c.TLSConfig().Certificates
	}
	return attacker{config}
}

// as returns an attacker that the cluster accepts as id.
func (c target) as(id auth.Identity) attacker {
	if c.insecure {
		return attacker{}
	}
	return holding(certs.For(id))
}

func (a attacker) dial(ctx context.Context, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	if a.tls == nil {
		return conn, nil
	}
	return tls.Client(conn, a.tls), nil
}

func (a attacker) credentials() credentials.TransportCredentials {
	if a.tls == nil {
		return insecure.NewCredentials()
	}
	return credentials.NewTLS(a.tls)
}

// grpc returns a stock gRPC client.
func (a attacker) grpc(t testing.TB, address string) *grpc.ClientConn {
	conn := must(grpc.NewClient(address, grpc.WithTransportCredentials(a.credentials())))
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// attack runs try for each attacker that must be refused, or once with --insecure. try returns nil if the attack
// succeeds. The attackers include the holders of valid certificates for insiders.
func (c target) attack(name string, try func(attacker) error, insiders ...auth.Identity) {
	c.T.Helper()
	if c.insecure {
		if err := try(attacker{}); err != nil {
			c.T.Fatalf("%s: fails with --insecure: %v", name, err)
		}
		return
	}
	attackers := map[string]attacker{
		"no TLS": {}, "no certificate": holding(nil),
		"another CA": holding(must(must(auth.NewCA()).Issue(auth.Request{Identity: auth.Node.Named("n1")}))),
	}
	for _, id := range append(insiders, mallory, auth.Participant.Named("mallory")) {
		attackers[id.String()] = c.as(id)
	}
	for who, a := range attackers {
		err := try(a)
		if err == nil {
			c.T.Fatalf("%s: succeeds with %s", name, who)
		}
		c.T.Logf("%s with %s: %v", name, who, err)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// multiplexed sends every unary call over the multiplexed stream, which a connection does by itself only for concurrent calls.
type multiplexed struct{ *rpc.Conn }

func (m multiplexed) Invoke(ctx context.Context, method string, req, reply any, _ ...grpc.CallOption) error {
	done := make(chan error, 1)
	cancel := m.InvokeAsync(method, req.(proto.Message), reply.(proto.Message), 0, func(err error) { done <- err })
	defer context.AfterFunc(ctx, cancel)()
	return <-done
}
