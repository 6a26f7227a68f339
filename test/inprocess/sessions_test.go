package inprocess

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// listingDB is a database that lists the sessions that a test gives it.
type listingDB struct {
	*appdb.DB
	list  atomic.Pointer[func(context.Context) ([]*pb.Session, error)]
	calls atomic.Int32
}

func (db *listingDB) ListSessions(ctx context.Context) ([]*pb.Session, error) {
	db.calls.Add(1)
	return (*db.list.Load())(ctx)
}

// answer also lets the leader's copy of the last answer expire.
func (db *listingDB) answer(list func(context.Context) ([]*pb.Session, error)) {
	db.list.Store(&list)
	elapse(time.Second)
}

func (db *listingDB) has(sessions ...*pb.Session) {
	db.answer(func(context.Context) ([]*pb.Session, error) { return sessions, nil })
}

// sessionsText returns PARTICIPANT/SESSION of each session, with its id, its blockers and the number of hidden ones.
func sessionsText(list *pb.SessionsResponse) string {
	var parts []string
	for _, s := range list.GetSessions() {
		parts = append(parts, s.GetParticipant()+"/"+s.GetSession().GetId()+explain.IfSet("=%s", s.GetId())+
			explain.IfSet(">%s", strings.Join(s.GetSession().GetBlockers(), ","))+explain.IfSet("+%d", s.GetHiddenBlockers()))
	}
	return strings.Join(parts, " ")
}

func TestSessions(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := &applicationEnv{testEnv: newEnv(t, options{nodes: 3}, "seats"), dbs: map[string]*appdb.DB{}}
		bank, shop := &listingDB{DB: appdb.New("bank")}, &listingDB{DB: appdb.New("shop")}
		for name, db := range map[string]*listingDB{"bank": bank, "shop": shop} {
			env.dbs[name] = db.DB
			env.addParticipant(name, func(c *agent.Config) { c.ResourceManager = db })
		}
		list := func(conn *rpc.Conn, req *pb.SessionsRequest) *pb.SessionsResponse {
			t.Helper()
			resp, err := pb.NewInspectionClient(conn).Sessions(env.ctx(), req)
			env.must(err)
			return resp
		}
		operator := env.members[env.follower()].conn
		web := env.grant(&pb.Grant{Identity: "client/web", IdPrefix: "web-", Participants: []string{"bank"}})

		own, other := env.begin("web-1").check(pb.NewCoordinatorClient(web)), env.begin("other").check(pb.NewCoordinatorClient(operator))
		submitted := env.begin("web-2", "bank")
		env.must(submitted.submit())
		bank.has(
			&pb.Session{Id: "1", Kind: pb.Session_OPEN, RunKey: env.begin("web-unchecked").key(), AgeMs: 9000},
			&pb.Session{Id: "2", Kind: pb.Session_ORDINARY, AgeMs: 1000, WaitMs: new(uint32(500)), Blockers: []string{"3"}},
			&pb.Session{Id: "3", Kind: pb.Session_OPEN, RunKey: own.key(), AgeMs: 3000, WaitMs: new(uint32(2000)), Blockers: []string{"4", "5", "6"}},
			&pb.Session{Id: "4", Kind: pb.Session_OPEN, RunKey: other.key(), AgeMs: 4000},
			&pb.Session{Id: "5", Kind: pb.Session_PREPARED, RunKey: submitted.key(), AgeMs: 5000},
			&pb.Session{Id: "6", Kind: pb.Session_PREPARED, AgeMs: 6000},
		)
		shop.has(&pb.Session{Id: "4", Kind: pb.Session_OPEN, RunKey: own.key(), AgeMs: 10})

		env.step("each role sees its part", func() {
			const all = "bank/6 bank/5=web-2 bank/4=other bank/3=web-1>4,5,6 bank/2>3 bank/1 shop/4=web-1"
			for _, c := range []struct {
				conn *rpc.Conn
				want string
			}{
				{operator, all},
				{env.connectAs(auth.Viewer.Named("ann")), "bank/5=web-2 bank/4=other bank/3=web-1>4,5+1 bank/1 shop/4=web-1"},
				{web, "bank/5=web-2 bank/3=web-1>5+2"},
				{env.grant(&pb.Grant{Identity: "client/else", IdPrefix: "else-", Participants: []string{"*"}}), ""},
				{operator, all},
			} {
				if got := sessionsText(list(c.conn, &pb.SessionsRequest{})); got != c.want {
					t.Errorf("the sessions are %q, want %q", got, c.want)
				}
			}
			if got := list(operator, &pb.SessionsRequest{Participant: "bank", Limit: 1}); sessionsText(got) != "bank/6" || !got.GetMore() {
				t.Errorf("the first session is %v", got)
			}
		})

		env.step("a running id is explained", func() {
			e := env.wantSummary("web-1", "It has run for 3s, with branches at bank, shop, and has not requested the commit. "+
				"It has waited 2s for a lock of other, web-2, session 6 at bank. Another session waits for its locks.")
			if e.State != explain.Running || e.Caller != "client/web" || len(e.Sessions) != 3 {
				t.Errorf("the explanation is %+v", e)
			}
		})

		env.step("requests share one query, and an id that was not checked needs none", func() {
			elapse(time.Second)
			before := bank.calls.Load()
			env.wantSummary("unknown", "a successful abort proves nothing.")
			if got := list(web, &pb.SessionsRequest{IfRunning: "other"}); bank.calls.Load() != before {
				t.Errorf("the database was asked, and has %v", got)
			}

			var requests sync.WaitGroup
			for range 5 {
				requests.Go(func() { _, _ = env.client.Sessions(env.ctx(), &pb.SessionsRequest{}) })
			}
			requests.Wait()
			list(operator, &pb.SessionsRequest{})
			if n := bank.calls.Load() - before; n != 1 {
				t.Errorf("the database was asked %d times", n)
			}
		})

		env.step("a long list keeps the waits", func() {
			var many []*pb.Session
			for i := range 2000 {
				many = append(many, &pb.Session{Id: fmt.Sprint(i), Kind: pb.Session_OPEN, AgeMs: uint32(2000 - i)})
			}
			many[1999].WaitMs, many[1999].Blockers = new(uint32(1)), []string{"1998"}
			shop.has(many...)
			if got := list(operator, &pb.SessionsRequest{Participant: "shop", Limit: 3}); sessionsText(got) != "shop/1998 shop/1999>1998 shop/0" {
				t.Errorf("the sessions are %s", sessionsText(got))
			}
			if got := list(operator, &pb.SessionsRequest{Participant: "shop", Limit: 1000}); !got.GetMore() {
				t.Error("the list does not say that it is incomplete")
			}
		})

		env.step("an agent that fails is named, and delays the list by at most a second", func() {
			shop.has(&pb.Session{Id: "1", Kind: pb.Session_OPEN})
			for problem, answer := range map[string]func(context.Context) ([]*pb.Session, error){
				"no route": func(context.Context) ([]*pb.Session, error) { return nil, errors.New("no route") },
				"deadline": func(ctx context.Context) ([]*pb.Session, error) { <-ctx.Done(); return nil, ctx.Err() },
				"too long": func(context.Context) ([]*pb.Session, error) {
					return []*pb.Session{{Id: strings.Repeat("x", 257)}}, nil
				},
			} {
				bank.answer(answer)
				start := time.Now()
				got, err := explain.ListSessions(env.ctx(), env.client, &pb.SessionsRequest{})
				isNamed := slices.ContainsFunc(got.Unlisted, func(u explain.Unlisted) bool {
					return u.Participant == "bank" && strings.Contains(strings.ToLower(u.Problem), problem)
				})
				if err != nil || !isNamed || len(got.Sessions) != 1 || time.Since(start) > 1100*time.Millisecond {
					t.Errorf("%s: after %s the list is %+v, %v", problem, time.Since(start), got, err)
				}
				if silent := list(web, &pb.SessionsRequest{}).GetSilent(); len(silent) != 1 || silent[0].GetProblem() != "" {
					t.Errorf("%s: a client sees %v", problem, silent)
				}
				env.wantSummary("other", "It may be running at bank, whose agent did not answer.")
			}
		})

		env.step("a Check's run must be valid", func() {
			env.wantError(errorOf(env.client.Check(env.ctx(), &pb.CheckRequest{Id: "x", Run: "a:b"})), rpc.ReasonInvalidArgument, "run")
		})
	})
}
