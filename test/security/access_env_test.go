package security

import (
	"context"
	"crypto/tls"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

var shop = auth.Client.Named("shop")

// env is a cluster in which client/shop may use the participant seats and the ids shop-*.
type env struct{ *cluster.Cluster }

func newEnv(t *testing.T, cfg localcluster.Config) env {
	t.Parallel()
	e := env{cluster.Start(t, cfg)}
	seats := []string{"seats"}
	e.must(e.Client.SetGrant(e.ctx(), &pb.Grant{Identity: shop.String(), Participants: seats, Read: seats, Pause: seats, IdPrefix: "shop-"}))
	return e
}

func (e env) ctx() context.Context { return cluster.Within(e.T, cluster.Patience) }

func (e env) must(_ any, err error) {
	e.T.Helper()
	if err != nil {
		e.T.Fatal(err)
	}
}

func (e env) dial(address string, c *auth.Credentials, opts ...rpc.DialOption) *rpc.Conn {
	conn, err := rpc.Dialer(c, append(opts, certs.NoDialTimeout())...)(address, auth.Identity{})
	e.must(conn, err)
	e.T.Cleanup(func() { _ = conn.Close() })
	return conn
}

func (e env) clientOf(id auth.Identity) *client.Client {
	c, err := client.New(e.Addresses(), rpc.WithCredentials(certs.For(id)))
	e.must(c, err)
	e.T.Cleanup(func() { _ = c.Close() })
	return c
}

func (e env) token(id auth.Identity) string {
	resp, err := e.Client.CreateToken(e.ctx(), &pb.CreateTokenRequest{Identity: id.String()})
	e.must(resp, err)
	return resp.GetSecret()
}

// presenting returns the configuration of a client that accepts any server and presents c, if it is not nil.
func presenting(c *auth.Credentials) *tls.Config {
	return &tls.Config{InsecureSkipVerify: true, GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		if c == nil {
			return &tls.Certificate{}, nil
		}
		return &c.TLSConfig().Certificates[0], nil
	}}
}

// transport returns an HTTP transport that presents c, if it is not nil.
func (e env) transport(c *auth.Credentials) *http.Transport {
	t := &http.Transport{TLSClientConfig: presenting(c)}
	e.T.Cleanup(t.CloseIdleConnections)
	return t
}

// open sends an HTTP request, with a token unless that is empty. header holds names and values.
func (e env) open(via *http.Transport, token, method, url, body string, header ...string) (*http.Response, error) {
	req, err := http.NewRequestWithContext(e.ctx(), method, url, strings.NewReader(body))
	e.must(req, err)
	req.Header.Set("Content-Type", "application/json")
	if token != "" {
		req.Header.Set("Authorization", "Bearer "+token)
	}
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	return via.RoundTrip(req)
}

// send sends a request with a token to a follower.
func (e env) send(token, method, path, body string, header ...string) cluster.Response {
	resp, err := e.open(e.transport(nil), token, method, e.URL(e.Follower())+path, body, header...)
	e.must(resp, err)
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	return cluster.Response{Status: resp.StatusCode, Header: resp.Header, Body: string(text), Err: err}
}

func write(participant string) *pb.Branch {
	return cluster.Branch(participant, `{"op":"add","key":"k","delta":1}`)
}

// commit writes to seats.
func (e env) commit(c *client.Client) *pb.TransactionResponse {
	e.T.Helper()
	r, err := c.Submit(e.ctx(), &pb.SubmitRequest{Branches: []*pb.Branch{write("seats")}, Wait: pb.Wait_COMPLETED, Timeout: durationpb.New(time.Minute)})
	if err != nil || r.GetOutcome() != pb.Outcome_COMMIT {
		e.T.Fatalf("%v, %v", r, err)
	}
	return r
}
