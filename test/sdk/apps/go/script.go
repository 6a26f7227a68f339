package main

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

type step struct {
	Op, DB, SQL, Isolation, End, URL, ID, Participant string
	Name, Schema                                      string
	MaxRetries                                        *int `json:"max_retries"`
	Row, N, Status, Timeout, Deadline                 int64
	Lock, Direct, Flush, Cancel, Separate, Hold       bool
	ReadOnly                                          bool `json:"read_only"`
	OnePhase                                          bool `json:"one_phase"`
	NoReadWaits                                       bool `json:"no_read_waits"`
	Headers                                           map[string]string
	To                                                []string
	Payload, Client                                   json.RawMessage
	Steps                                             []lazyStep
}

// lazyStep is a step that is parsed once, when it first runs. A call passes its text on.
type lazyStep struct {
	json.RawMessage
	parse func() (step, error)
}

func (l *lazyStep) UnmarshalJSON(text []byte) error {
	l.RawMessage = bytes.Clone(text)
	own := l.RawMessage
	l.parse = sync.OnceValues(func() (s step, err error) {
		err = json.Unmarshal(own, &s)
		return s, err
	})
	return nil
}

// scope is what steps inherit from those around them.
type scope struct {
	*report
	response http.ResponseWriter
	lost     context.Context
	open     map[string]session // the local transactions
	outer    map[string]session // those around the separate ones
	cancel   func()
}

var (
	services = &http.Client{Transport: concordat.Transport(transport)}
	plain    = &http.Client{Transport: transport}
)

func milliseconds(n int64) time.Duration { return time.Duration(n) * time.Millisecond }

func (sc scope) run(ctx context.Context, steps []lazyStep) error {
	for _, lazy := range steps {
		s, err := lazy.parse()
		if err != nil {
			return err
		}
		do := sc.control
		if s.DB != "" {
			do = sc.database
		}
		if err := do(ctx, s); err != nil {
			return err
		}
	}
	return nil
}

func (sc scope) database(ctx context.Context, s step) error {
	db := sc.open[s.DB]
	if db == nil || s.Direct || s.Separate {
		db = pools[s.DB].session
	}
	switch s.Op {
	case "add":
		return db.add(ctx, s.Row, s.N)
	case "insert":
		return db.insert(ctx, s.Row, s.N)
	case "read":
		balance, err := db.read(ctx, s.Row, s.Lock)
		if errors.Is(err, sql.ErrNoRows) {
			sc.yield(nil)
			return nil
		}
		return sc.yieldUnless(err, balance)
	case "exec":
		affected, err := db.exec(ctx, s.SQL)
		return sc.yieldUnless(err, affected)
	case "query":
		rows, closeRows, err := db.query(ctx, s.SQL)
		if err != nil {
			return err
		}
		if s.End != "nothing" {
			defer closeRows()
		}
		for rows.Next() {
			var value *string
			if err := rows.Scan(&value); err != nil {
				return err
			}
			sc.yield(value)
			if err := sc.run(ctx, s.Steps); err != nil || s.End != "" {
				return err
			}
		}
		return rows.Err()
	case "insert_many":
		return db.(sqlSession).insertMany(ctx, s.Row, s.N)
	case "scan":
		size, err := scan(ctx, db, s.SQL)
		return sc.yieldUnless(err, size)
	case "begin":
		return sc.begin(ctx, db, s)
	case "outer":
		sc.open = with(sc.open, s.DB, sc.outer[s.DB])
		return sc.run(ctx, s.Steps)
	case "connection":
		return sc.connection(ctx, s)
	case "values":
		values, err := db.values(ctx, s.SQL)
		return sc.yieldUnless(err, values)
	}
	return fmt.Errorf("unknown op %q", s.Op)
}

func (sc scope) yieldUnless(err error, value any) error {
	if err == nil {
		sc.yield(new(fmt.Sprint(value)))
	}
	return err
}

func (sc scope) begin(ctx context.Context, db session, s step) error {
	tx, end, err := db.begin(ctx, sql.TxOptions{Isolation: levels[s.Isolation], ReadOnly: s.ReadOnly})
	if err != nil {
		return err
	}
	ended := false
	defer func() {
		if !ended {
			_ = end(false)
		}
	}()
	if s.Separate {
		sc.outer = with(sc.outer, s.DB, sc.open[s.DB])
	}
	sc.open = with(sc.open, s.DB, tx)
	if err := sc.run(ctx, s.Steps); err != nil {
		return err
	}
	if ended = true; s.End == "nothing" {
		return nil
	}
	return end(s.End == "commit")
}

// with returns a copy of sessions with one entry replaced.
func with(sessions map[string]session, db string, s session) map[string]session {
	changed := map[string]session{}
	maps.Copy(changed, sessions)
	changed[db] = s
	return changed
}

func (sc scope) connection(ctx context.Context, s step) error {
	conn, release, err := pools[s.DB].connect(ctx)
	if err != nil {
		return err
	}
	defer release()

	if s.Schema != "" {
		if _, err := conn.exec(ctx, "SET search_path TO "+s.Schema); err != nil {
			return err
		}
		defer conn.exec(context.Background(), "SET search_path TO public") // ctx may have ended by then
	}
	sc.open = with(sc.open, s.DB, conn)
	return sc.run(ctx, s.Steps)
}

func (sc scope) control(ctx context.Context, s step) error {
	switch s.Op {
	case "try":
		sc.yield(new(kind(sc.run(ctx, s.Steps))))
	case "fail":
		return failure(s.Status)
	case "throw":
		return errThrown
	case "panic":
		panic(failure(0))
	case "sleep":
		select {
		case <-time.After(milliseconds(s.N)):
		case <-ctx.Done():
			return ctx.Err()
		}
	case "ask":
		return sc.ask(ctx, s)
	case "call":
		return sc.call(ctx, s)
	case "grpc_addresses":
		addresses, err := grpcReplicas()
		return sc.yieldUnless(err, strings.Join(addresses, " "))
	case "grpc":
		return sc.callGRPC(ctx, s)
	case "write":
		if _, err := sc.response.Write(bytes.Repeat([]byte(" "), int(s.N))); err != nil || !s.Flush {
			return err
		}
		return http.NewResponseController(sc.response).Flush()
	case "parallel":
		group := new(errgroup.Group)
		if s.Cancel {
			group, ctx = errgroup.WithContext(ctx)
		}
		for i := range s.Steps {
			group.Go(func() error { return sc.run(ctx, s.Steps[i:i+1]) })
		}
		return group.Wait()
	case "background":
		go sc.run(context.WithoutCancel(ctx), s.Steps)
	case "lost":
		var group errgroup.Group
		group.Go(func() error { return sc.run(sc.lost, s.Steps) })
		return group.Wait()
	case "limit":
		ctx, cancel := context.WithTimeout(ctx, milliseconds(s.N))
		defer cancel()
		return sc.run(ctx, s.Steps)
	case "cancel":
		sc.cancel()
	case "store":
		return store(s.Steps)
	case "recall":
		return sc.run(ctx, *stored.Load())
	case "collect":
		debug.FreeOSMemory()
	default:
		return sc.library(ctx, s)
	}
	return nil
}

// library runs the steps that use the library without a client.
func (sc scope) library(ctx context.Context, s step) error {
	switch s.Op {
	case "payload":
		return concordat.AddBranch(ctx, concordat.Branch{Participant: s.Participant, Payload: s.Payload})
	case "after_commit":
		sc.open = nil
		return concordat.AfterCommit(ctx, func(ctx context.Context) { _ = sc.run(ctx, s.Steps) })
	case "after_rollback":
		sc.open = nil
		return concordat.AfterRollback(ctx, func(ctx context.Context) { _ = sc.run(ctx, s.Steps) })
	case "order":
		order, err := strconv.ParseInt(s.ID, 10, 64)
		if err != nil {
			return err
		}
		return orderStep(ctx, order)
	case "outside":
		sc.open = nil
		return sc.run(concordat.Outside(ctx), s.Steps)
	case "set_rollback_only":
		return concordat.SetRollbackOnly(ctx)
	case "active":
		return sc.yieldUnless(nil, concordat.InTransaction(ctx))
	case "independent":
		return concordat.Independent(ctx)
	default:
		return sc.cluster(ctx, s)
	}
}

func (sc scope) ask(ctx context.Context, s step) error {
	response, err := post(context.Background(), plain, s.URL, nil, sc.encode())
	if err != nil {
		return err
	}
	defer response.Body.Close()
	var script step
	if err := json.NewDecoder(response.Body).Decode(&script); err != nil {
		return err
	}
	return sc.run(ctx, script.Steps)
}

func (sc scope) call(ctx context.Context, s step) error {
	script, err := json.Marshal(map[string]any{"steps": s.Steps})
	if err != nil {
		return err
	}
	response, err := post(ctx, services, s.URL, s.Headers, script)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return err
	}
	var callee report
	if json.Unmarshal(body, &callee) == nil {
		sc.yield(callee.Results...)
	}
	if response.StatusCode >= 400 {
		return fmt.Errorf("%s: %s", response.Status, body)
	}
	return nil
}

var clients sync.Map // by the text of their configuration

func client(text []byte) (*concordat.Client, error) {
	once, _ := clients.LoadOrStore(string(text), sync.OnceValues(func() (*concordat.Client, error) {
		var given struct {
			Nodes                  []string
			Credentials, Token, CA string
		}
		if text != nil {
			if err := json.Unmarshal(text, &given); err != nil {
				return nil, err
			}
		}
		return concordat.NewClient(concordat.Config{Nodes: given.Nodes, Credentials: given.Credentials, Token: given.Token, CA: given.CA, Tracer: tracer})
	}))
	return once.(func() (*concordat.Client, error))()
}

func (sc scope) cluster(ctx context.Context, s step) error {
	c, err := client(s.Client)
	if err != nil {
		return err
	}
	var options []concordat.Option
	if s.ID != "" {
		options = append(options, concordat.WithID(s.ID))
	}
	if s.Timeout != 0 {
		options = append(options, concordat.WithTimeout(milliseconds(s.Timeout)))
	}
	if s.Name != "" {
		options = append(options, concordat.WithName(s.Name))
	}
	if s.MaxRetries != nil {
		options = append(options, concordat.WithMaxRetries(*s.MaxRetries))
	}
	if s.Isolation != "" {
		options = append(options, concordat.WithIsolation(levels[s.Isolation]))
	}
	if s.OnePhase {
		options = append(options, concordat.WithOnePhaseCommit())
	}
	if s.NoReadWaits {
		options = append(options, concordat.WithNoReadWaits())
	}
	if s.Hold {
		options = append(options, concordat.WithHold())
	}
	if s.Deadline != 0 {
		ctx, sc.cancel = context.WithTimeout(ctx, milliseconds(s.Deadline))
	} else {
		ctx, sc.cancel = context.WithCancel(ctx)
	}
	defer sc.cancel()
	switch s.Op {
	case "transaction":
		return sc.finish(c.Transaction(ctx, func(ctx context.Context) error {
			sc.change(func() { sc.Runs++ })
			return sc.run(ctx, s.Steps)
		}, options...))
	case "submit":
		branches := make([]concordat.Branch, len(s.Steps))
		for i, text := range s.Steps {
			if err := json.Unmarshal(text.RawMessage, &branches[i]); err != nil {
				return err
			}
		}
		return sc.finish(c.Submit(ctx, branches, options...))
	case "get":
		_, err := c.Get(ctx, s.ID)
		if outcome, ok := map[string]string{"ok": "COMMIT", "aborted": "ABORT", "unknown-outcome": "UNDECIDED"}[kind(err)]; ok {
			return sc.yieldUnless(nil, outcome)
		}
		return err
	}
	return fmt.Errorf("unknown op %q", s.Op)
}
