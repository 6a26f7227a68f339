package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/skip"
)

const (
	valueBytes  = 128
	redialAfter = 100 * time.Millisecond // a member that was killed
)

// etcd is three members and a client for the few gRPC calls that are needed:
// etcd's own client would bring many dependencies for one message of two fields.
type etcd struct {
	members []*localcluster.Process
	conns   [][]*grpc.ClientConn // by member
	leader  int
	value   []byte
}

// startEtcd starts Debian's etcd with its default settings.
func (s *testbed) startEtcd(ctx context.Context) *etcd {
	check(skip.NeedsProgram("etcd", "etcd-server"))
	free := s.freeAddresses(2 * nodes)
	var all []string
	for i := range nodes {
		all = append(all, fmt.Sprintf("e%d=http://%s", i+1, free[i]))
	}
	e := &etcd{value: bytes.Repeat([]byte{'x'}, valueBytes)}
	for i := range nodes {
		name := fmt.Sprintf("e%d", i+1)
		peer := "http://" + free[i]
		client := "http://" + free[nodes+i]
		p := s.start(name, "etcd",
			"--name", name, "--data-dir", filepath.Join(s.dir, name), "--logger", "zap", "--log-level", "warn",
			"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
			"--listen-client-urls", client, "--advertise-client-urls", client, "--initial-cluster", strings.Join(all, ","))
		e.members = append(e.members, p)
		e.conns = append(e.conns, nil)
		for range connections {
			conn := must(grpc.NewClient(free[nodes+i], grpc.WithTransportCredentials(insecure.NewCredentials()),
				grpc.WithConnectParams(grpc.ConnectParams{
					Backoff: backoff.Config{BaseDelay: redialAfter, Multiplier: 1, MaxDelay: redialAfter}, MinConnectTimeout: time.Second,
				}),
				grpc.WithDefaultCallOptions(grpc.ForceCodec(encoded{}))))
			s.atEnd(conn.Close)
			e.conns[i] = append(e.conns[i], conn)
		}
	}
	e.findLeader(ctx)
	return e
}

// put calls etcdserverpb.KV/Put. PutRequest has key = 1 and value = 2.
func (e *etcd) put(ctx context.Context, member, caller int, number uint64) error {
	req := protowire.AppendBytes(protowire.AppendTag(nil, 1, protowire.BytesType), fmt.Appendf(nil, "account/%06d", number%distinctKeys))
	req = protowire.AppendBytes(protowire.AppendTag(req, 2, protowire.BytesType), e.value)
	var answer []byte
	return e.conns[member][caller/callersPerConnection%connections].Invoke(ctx, "/etcdserverpb.KV/Put", &req, &answer)
}

func (e *etcd) putAtLeader(ctx context.Context, caller int, number uint64) error {
	return e.put(ctx, e.leader, caller, number)
}

// putAnywhere tries one member after the other.
func (e *etcd) putAnywhere(ctx context.Context, caller int, number uint64) error {
	for member := number; ; member++ {
		attempt, cancel := context.WithTimeout(ctx, time.Second)
		err := e.put(attempt, int(member%nodes), caller, number)
		cancel()
		if err == nil || ctx.Err() != nil {
			return err
		}
		sleep(ctx, 10*time.Millisecond)
	}
}

// findLeader asks each member, over HTTP, whether it leads.
func (e *etcd) findLeader(ctx context.Context) {
	e.leader = findLeader(ctx, "etcd", func(ctx context.Context, member int) (bool, error) {
		var status struct {
			Header struct {
				Member string `json:"member_id"`
			}
			Leader string
		}
		text, err := request(ctx, http.MethodPost, "http://"+e.conns[member][0].Target()+"/v3/maintenance/status", "{}")
		err = cmp.Or(err, json.Unmarshal(text, &status))
		return status.Leader != "" && status.Leader == status.Header.Member, err
	})
}

// encoded is the codec of messages that are encoded already.
type encoded struct{}

func (encoded) Name() string { return "proto" }

func (encoded) Marshal(v any) ([]byte, error) { return *v.(*[]byte), nil }

func (encoded) Unmarshal(data []byte, v any) error {
	*v.(*[]byte) = bytes.Clone(data)
	return nil
}
