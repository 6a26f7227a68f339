package postgres

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/concordat-tx/concordat/participant/sqlbranch"
)

// Serve acts as a pooler for another endpoint: it answers the startup message and then relays bytes.
func (b *openSession) Serve(ctx context.Context, peer net.Conn) (err error) {
	b.joined = true
	conn := b.conn.Conn().PgConn()
	if err := conn.SyncConn(ctx); err != nil {
		return err
	}
	backend := pgproto3.NewBackend(peer, peer)
	if _, err := backend.ReceiveStartupMessage(); err != nil {
		return err
	}
	backend.Send(&pgproto3.AuthenticationOk{})
	for _, name := range []string{"client_encoding", "standard_conforming_strings", "server_version"} {
		backend.Send(&pgproto3.ParameterStatus{Name: name, Value: conn.ParameterStatus(name)})
	}
	backend.Send(&pgproto3.ReadyForQuery{TxStatus: 'T'})
	if err := backend.Flush(); err != nil {
		return err
	}
	server, responses := conn.Conn(), make(chan error, 1)
	go func() {
		defer peer.Close()
		_, err := io.Copy(peer, server)
		responses <- err
	}()
	_, err = io.Copy(server, peer)
	_ = server.SetReadDeadline(time.Now()) // ends the goroutine; fails only if the socket is closed
	if end := <-responses; !errors.Is(end, os.ErrDeadlineExceeded) {
		err = errors.Join(err, end, net.ErrClosed)
	}
	return errors.Join(err, server.SetReadDeadline(time.Time{}))
}

// doRemote calls fn with a connection to the Serve of the branch's owner.
func (s *Store) doRemote(ctx context.Context, owner net.Conn, fn func(pgx.Tx) error) error {
	config := s.remote.Copy()
	var dialed atomic.Bool
	config.DialFunc = func(context.Context, string, string) (net.Conn, error) {
		if dialed.Swap(true) {
			return nil, net.ErrClosed // pgx dials again for a cancel request
		}
		return owner, nil
	}
	conn, err := pgx.ConnectConfig(ctx, config) // never closed: that would terminate the owner's session
	if err != nil {
		return sqlbranch.SessionLost(err)
	}
	tx, err := conn.BeginTx(ctx, pgx.TxOptions{BeginQuery: ";"}) // the owner has set the savepoint
	if err != nil {
		return sqlbranch.SessionLost(err)
	}
	return callOperation(tx, fn)
}

// remoteSettings configures doRemote. The endpoints' connection is already authenticated and encrypted. The mode
// uses no named statements, which could collide with the owner's.
const remoteSettings = "host=127.0.0.1 port=5432 user=concordat sslmode=disable sslrootcert='' sslnegotiation=postgres channel_binding=disable " +
	"require_auth='' target_session_attrs=any default_query_exec_mode=cache_describe"
