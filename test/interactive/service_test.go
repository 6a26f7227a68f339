package interactive

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"

	"github.com/hashicorp/go-hclog"
	"github.com/jackc/pgx/v5"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/participant/mysql"
	"github.com/concordat-tx/concordat/participant/postgres"
	"github.com/concordat-tx/concordat/rpc/interactive"
)

// counter is a row or key in the store of a service.
type counter struct{ Service, Key string }

// call tells a service to increment a counter and then to make nested calls.
type call struct {
	counter
	Nested   []call
	GRPC     bool
	FailInDo bool // the function passed to Do fails after its write
	FailLast bool // the handler fails after all its work
	Optional bool // the caller continues if the call fails
}

// caller calls services through the proxy.
type caller struct {
	http *http.Client
	grpc *grpc.ClientConn
}

func newCaller(proxy string) (*caller, error) {
	conn, err := grpc.NewClient(proxy, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithUnaryInterceptor(interactive.UnaryClientInterceptor))
	return &caller{&http.Client{Transport: interactive.Transport{Base: &http.Transport{MaxIdleConnsPerHost: 32}}}, conn}, err
}

// callAll returns the increments that the bodies of successful responses confirm. It knows nothing of receipts.
func (c *caller) callAll(ctx context.Context, calls []call) (confirmed []counter, err error) {
	for _, one := range calls {
		var more []counter
		body, err := c.send(ctx, one)
		if err == nil {
			err = json.Unmarshal(body, &more)
		}
		if err != nil && !one.Optional {
			return nil, err
		}
		confirmed = append(confirmed, more...)
	}
	return confirmed, nil
}

func (c *caller) send(ctx context.Context, one call) ([]byte, error) {
	path := "/" + one.Service + "/Call"
	body, _ := json.Marshal(one)
	if one.GRPC {
		reply := &wrapperspb.BytesValue{}
		err := c.grpc.Invoke(ctx, path, wrapperspb.Bytes(body), reply)
		return reply.GetValue(), err
	}
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+c.grpc.Target()+path, bytes.NewReader(body))
	resp, err := c.http.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	if body, err = io.ReadAll(resp.Body); resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", resp.Status, body)
	}
	return body, err
}

// service executes calls on one store.
type service struct {
	*caller
	store participant.ResourceManager
}

// increment adds 1 to a counter and then returns result from the function that it passed to Do.
func (s service) increment(ctx context.Context, key string, result error) error {
	switch store := s.store.(type) {
	case *postgres.Store:
		return store.Do(ctx, func(tx pgx.Tx) error {
			_, err := tx.Exec(ctx, "INSERT INTO counter VALUES ($1, 1) ON CONFLICT (name) DO UPDATE SET n = counter.n + 1", key)
			return errors.Join(err, result)
		})
	case *mysql.Manager:
		return store.Do(ctx, func(conn *sql.Conn) error {
			_, err := conn.ExecContext(ctx, "INSERT INTO counter VALUES (?, 1) ON DUPLICATE KEY UPDATE n = n + 1", key)
			return errors.Join(err, result)
		})
	}
	return s.store.(*kv.Store).Do(ctx, func(tx *kv.Tx) error {
		_, err := tx.Add(key, 1, nil, nil)
		return errors.Join(err, result)
	})
}

func failIf(fail bool) error {
	if fail {
		return participant.Refuse("the call asked for a failure")
	}
	return nil
}

func (s service) execute(ctx context.Context, body []byte) ([]byte, error) {
	var c call
	if err := json.Unmarshal(body, &c); err != nil {
		return nil, err
	}
	if err := interactive.Require(ctx); err != nil { // the proxy may have removed the header
		return nil, err
	}
	if err := s.increment(ctx, c.Key, failIf(c.FailInDo)); err != nil {
		return nil, err
	}
	confirmed, err := s.callAll(ctx, c.Nested)
	if err := errors.Join(err, failIf(c.FailLast)); err != nil {
		return nil, err
	}
	return json.Marshal(append(confirmed, c.counter))
}

// handler serves HTTP/1.1 and gRPC.
func (s service) handler(name string) http.Handler {
	overGRPC := grpc.NewServer(grpc.UnaryInterceptor(interactive.UnaryServerInterceptor))
	method := func(_ any, ctx context.Context, decode func(any) error, intercept grpc.UnaryServerInterceptor) (any, error) {
		req := &wrapperspb.BytesValue{}
		if err := decode(req); err != nil {
			return nil, err
		}
		return intercept(ctx, req, nil, func(ctx context.Context, _ any) (any, error) {
			body, err := s.execute(ctx, req.GetValue())
			return wrapperspb.Bytes(body), err
		})
	}
	overGRPC.RegisterService(&grpc.ServiceDesc{ServiceName: name, Methods: []grpc.MethodDesc{{MethodName: "Call", Handler: method}}}, nil)
	overHTTP := interactive.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		body, err := s.execute(r.Context(), body)
		if err != nil {
			http.Error(w, err.Error(), http.StatusConflict)
		}
		_, _ = w.Write(body)
	}))
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		map[int]http.Handler{1: overHTTP, 2: overGRPC}[r.ProtoMajor].ServeHTTP(w, r)
	})
}

// protocols returns HTTP/2 without TLS, and optionally HTTP/1.1.
func protocols(http1 bool) *http.Protocols {
	p := &http.Protocols{}
	p.SetUnencryptedHTTP2(true)
	p.SetHTTP1(http1)
	return p
}

// The services are named after their stores. Each process has an IP address of its own, and serves calls at callPort.
const (
	pg, maria, embedded = "postgres", "mariadb", "kv"
	callPort            = ":7400"
)

// runService runs one process of a service. Its arguments are name, DSN or directory, IP address, proxy and nodes.
func runService(ctx context.Context, args []string) (err error) {
	name, data, ip, proxy, nodes := args[0], args[1], args[2], args[3], args[4:]
	var s service
	if s.caller, err = newCaller(proxy); err != nil {
		return err
	}
	switch name {
	case pg:
		s.store, err = postgres.Open(ctx, postgres.Options{Name: name, DSN: data, Work: postgres.Statements})
	case maria:
		s.store, err = mysql.Open(ctx, mysql.Options{Name: name, DSN: data, Work: mysql.Statements})
	default:
		s.store, err = kv.Open(data, kv.Options{Kind: "kv", Handler: kv.Operations, Name: name})
	}
	if err != nil {
		return err
	}
	server := &http.Server{Addr: ip + callPort, Handler: s.handler(name), Protocols: protocols(true)}
	go func() { log.Fatal(server.ListenAndServe()) }()
	return participant.Serve(ctx, participant.Service{
		Config: participant.Config{Name: name, ResourceManager: s.store, Logger: hclog.Default()}, Nodes: nodes, Listen: ip + ":7300",
	})
}
