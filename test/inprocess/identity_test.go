package inprocess

import (
	"maps"
	"math"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// The checks of who is at the other end: its name, its data, its cluster, and the history that it has seen (P14, P18).

// strangers are the ways in which a process can differ from a registered participant.
var strangers = map[string]func(*pb.DescribeResponse){
	"another name":       func(d *pb.DescribeResponse) { d.Name = "other" },
	"another cluster":    func(d *pb.DescribeResponse) { d.ClusterId = "other" },
	"other data":         func(d *pb.DescribeResponse) { d.Incarnation = "other" },
	"a newer generation": func(d *pb.DescribeResponse) { d.Generation = 2 },
}

// describeAs makes p change its responses to Describe.
func (p *testParticipant) describeAs(change func(*pb.DescribeResponse)) {
	clusterID := p.env.status().GetClusterId()
	falsify(p, func(d *pb.DescribeResponse) error {
		d.ClusterId = clusterID
		change(d)
		return nil
	})
}

// claimLaterTerm makes p report a term that the first generation has not reached.
func (p *testParticipant) claimLaterTerm() {
	p.describeAs(func(d *pb.DescribeResponse) {
		d.Generation = 1
		d.Term = 99
	})
}

// quarantine logs a claim that no generation can follow.
func (env *testEnv) quarantine(participant string) {
	env.t.Helper()
	claim := &fsmpb.Claim{Participant: participant, Description: "more", Generation: env.generation(), SeenGeneration: math.MaxUint32}
	env.propose(&fsmpb.Command{Kind: &fsmpb.Command_Claim{Claim: claim}})
}

func TestStrangerIsNotCalled(t *testing.T) {
	cases := maps.Clone(strangers)
	cases["it reaches no node"] = func(d *pb.DescribeResponse) { d.Alerts = []*pb.Alert{{Name: "nodes"}} }
	forEachCase(t, cases, func(t *testing.T, change func(*pb.DescribeResponse)) {
		env := newEnv(t, options{}, "p")
		p := env.participants["p"]
		p.describeAs(change)
		elapse(10 * time.Second)

		<-env.submitAt(0, request("t", pb.Wait_DECIDED, branch("p", add("x", 1))))
		if got := p.messages("t"); len(got) > 0 || env.generation() != 1 {
			t.Errorf("it has received %v, and the generation is %d", got, env.generation())
		}
	})
}

func TestStrangerIsNotRegistered(t *testing.T) {
	forEachCase(t, strangers, func(t *testing.T, change func(*pb.DescribeResponse)) {
		env := newEnv(t, options{})
		first := env.newParticipant("p", nil)
		second := env.newParticipant("second", func(c *agent.Config) { c.Name = "p" })
		first.start()
		second.start()
		first.describeAs(func(d *pb.DescribeResponse) { d.Incarnation = "one" })
		register := &pb.AddParticipantRequest{Name: "p", Endpoints: []string{first.address, second.address}}

		second.describeAs(func(d *pb.DescribeResponse) {
			d.Incarnation = "one"
			change(d)
		})
		if errorOf(env.client.AddParticipant(env.ctx(), register)) == nil {
			t.Error("it was registered")
		}

		second.describeAs(func(d *pb.DescribeResponse) { d.Incarnation = "one" })
		env.must(errorOf(env.client.AddParticipant(env.ctx(), register)))
	})
}

func TestFenceThatShowsLostHistory(t *testing.T) {
	type fence struct {
		term                                 uint64 // relative to the leader's
		floor                                uint64 // its sequence; attempt 1 has finished, and attempt 2 is undecided
		olderGeneration, olderFloor, unbound bool
		decided                              bool // attempt 2 has finished too
		lost                                 bool
	}
	forEachCase(t, map[string]fence{
		"the current one":                  {floor: 2},
		"a later term":                     {term: 1, lost: true},
		"a floor above an open attempt":    {floor: 3, lost: true},
		"a floor after the newest attempt": {floor: 3, decided: true},
		"a floor beyond the log":           {floor: 4, decided: true, lost: true},
		"of an older generation":           {term: 1, floor: 9, olderGeneration: true},
		"a floor of an older generation":   {floor: 9, olderFloor: true},
		"of no cluster":                    {term: 1, floor: 9, unbound: true},
	}, func(t *testing.T, c fence) {
		env := newEnv(t, options{}, "p", "witness")
		env.mustCommit(request("first", pb.Wait_COMPLETED, branch("p", add("x", 1))))
		gate := env.participants["p"].hold(prepare, nil)
		env.submitAsync(request("second", pb.Wait_DECIDED, branch("p", add("x", 1))))
		env.waitUntil("it has begun", func() bool { return env.state(0, "second") != nil })
		if c.decided {
			gate.release()
			env.awaitFinished()
		}

		term := env.status().GetTerm()
		env.participants["witness"].describeAs(func(d *pb.DescribeResponse) {
			d.Generation = 1
			d.Term = term + c.term
			d.Floor = &pb.Attempt{Generation: 1, Term: term, Sequence: c.floor}
			if c.olderGeneration {
				d.Generation = 0
			}
			if c.olderFloor {
				d.Floor.Generation = 0
			}
			if c.unbound {
				d.ClusterId = ""
			}
		})
		elapse(10 * time.Second)
		if lost := env.generation() > 1; lost != c.lost {
			t.Errorf("the generation is %d", env.generation())
		}
	})
}

// A new leader sees a fence that only the log of another history explains.
func TestFenceOfAnEarlierLeader(t *testing.T) {
	forEachCase(t, map[string]func(d *pb.DescribeResponse, term uint64){
		"another leader of the new term": func(d *pb.DescribeResponse, term uint64) { d.Term = term + 1 },
		"a floor beyond the old term's log": func(d *pb.DescribeResponse, term uint64) {
			d.Term = term
			d.Floor = &pb.Attempt{Generation: 1, Term: term, Sequence: 2}
		},
	}, func(t *testing.T, change func(*pb.DescribeResponse, uint64)) {
		env := newEnv(t, options{}, "witness")
		term := env.status().GetTerm()
		env.participants["witness"].describeAs(func(d *pb.DescribeResponse) {
			d.Generation = 1
			change(d, term)
		})
		env.crashNodes()
		env.startNodes()
		env.waitUntil("a generation begins", func() bool { return env.generation() == 2 })
	})
}

// Two restores of one backup choose the same generation. Only one of them has called the participant (P14).
func TestFenceOfAnotherRestore(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "p", "other")
		env.takeBackup()()
		env.register("other", env.participants["other"], false)
		p := env.participants["p"]

		// One false report must not use up the generation numbers.
		p.describeAs(func(d *pb.DescribeResponse) { d.Generation = 5000 })
		env.wantError(errorOf(env.client.AddParticipant(env.ctx(), &pb.AddParticipantRequest{Name: "p", Endpoints: []string{p.address}})), rpc.ReasonWrongGeneration)

		p.describeAs(func(d *pb.DescribeResponse) { d.Generation = 2 })
		env.register("p", p, false)
		if g := env.generation(); g != 3 {
			t.Errorf("the generation is %d", g)
		}
	})
}

// While a participant that may show a loss has not answered, the absence of a record proves nothing.
func TestNewLeaderPresumesNothingBeforeItHasCompared(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		r := env.begin("t", "shop")
		unknown := &pb.PrepareRequest{Branch: &pb.BranchRef{
			Id: "unknown", Participant: "bank", Digest: make([]byte, fsm.DigestBytes),
			Attempt: &pb.Attempt{Generation: 1, Term: env.status().GetTerm(), Sequence: 9},
		}}
		timedOut := &pb.ApplicationOutcomesRequest{TimedOut: []string{nameOf(env.forgeReceipt("bank", "late", r.run))}}

		env.crashNodes()
		env.network.set(anyProcess, env.participants["shop"].address, blackhole)
		env.startNodes()
		conn := env.connectAs(auth.Node.Named("n1"))

		for _, c := range []leaderCall{
			{method: pb.Coordinator_Abort_FullMethodName, request: &pb.AbortRequest{Id: "unsent"}},
			{method: pb.Coordinator_Release_FullMethodName, request: &pb.ReleaseRequest{Id: r.id, Run: r.run, Since: &r.since}},
		} {
			env.wantError(env.forward(conn, c), rpc.ReasonNotReady, "whether its log is complete")
		}
		if resp, err := env.ask(timedOut); err != nil || len(resp.GetDecisions()) > 0 {
			t.Errorf("a run that the log lacks: %v, %v", resp, err)
		}
		if resp, err := env.inquire(0, unknown); err != nil || resp.GetOutcomes()[0].GetAnswer() != pb.BranchOutcome_ANSWER_UNSPECIFIED {
			t.Errorf("an attempt that the log lacks: %v, %v", resp, err)
		}

		elapse(2 * time.Second)
		if resp, err := env.inquire(0, unknown); err != nil || resp.GetOutcomes()[0].GetAnswer() != pb.BranchOutcome_ABORT {
			t.Errorf("after the wait: %v, %v", resp, err)
		}
	})
}

// A receipt is a vote, so it counts only after the leader has tried to compare the participant's fence.
func TestReceiptWaitsForTheFirstProbe(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		submit := leaderCall{method: pb.Coordinator_Submit_FullMethodName, request: env.begin("t", "shop").request()}
		env.crashNodes()
		env.network.set(anyProcess, env.participants["shop"].address, blackhole)
		env.startNodes()
		env.wantError(env.forward(env.connectAs(auth.Node.Named("n1")), submit), rpc.ReasonNotReady, "shop")
	})
}

// The leader answers only a participant whose fence it has compared with its log.
func TestInquiryOfAnUncheckedParticipant(t *testing.T) {
	forEachCase(t, map[string]func(*applicationEnv){
		"quarantined": func(env *applicationEnv) { env.quarantine("bank") },
		"detached":    func(env *applicationEnv) { env.takeBackup()() },
		"of a newer generation": func(env *applicationEnv) {
			env.participants["bank"].describeAs(func(d *pb.DescribeResponse) { d.Generation = 2 })
		},
		"not reached by this leader": func(env *applicationEnv) {
			env.participants["bank"].stop()
			env.crashNodes()
			env.startNodes()
		},
	}, func(t *testing.T, change func(*applicationEnv)) {
		env := newApplicationEnv(t, options{})
		change(env)
		elapse(10 * time.Second)

		env.wantError(errorOf(env.ask(&pb.ApplicationOutcomesRequest{})), rpc.ReasonParticipantUnavailable)
		if resp, err := env.coordinator(0).Outcomes(env.ctx(), &pb.OutcomesRequest{Participant: "bank"}); err != nil || resp.GetLeader() {
			t.Errorf("the node answers as the leader: %v, %v", resp, err)
		}
	})
}

func TestCallsOfAnotherCluster(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		asNode := pb.NewClusterClient(env.connectAs(auth.Node.Named("n1")))
		env.wantError(errorOf(env.ask(&pb.ApplicationOutcomesRequest{ClusterId: "other"})), rpc.ReasonWrongCluster)
		env.wantError(errorOf(env.coordinator(0).Outcomes(env.ctx(), &pb.OutcomesRequest{ClusterId: "other", Participant: "seats"})), rpc.ReasonWrongCluster)
		env.wantError(errorOf(asNode.Announce(env.ctx(), &pb.AnnounceRequest{ClusterId: "other", Node: &pb.NodeInfo{Id: "n1"}})), rpc.ReasonWrongCluster)

		// The interceptor checks the metadata of unary calls, so each stream must do it for itself.
		st := env.status()
		for value, want := range map[string]rpc.ErrorReason{
			rpc.ClusterValue(st.GetClusterId(), st.GetTimeline()): "",
			rpc.ClusterValue("other", st.GetTimeline()):           rpc.ReasonNotLeader,
			rpc.ClusterValue(st.GetClusterId(), "other"):          rpc.ReasonNotLeader,
		} {
			for name, method := range allMethods() {
				ownStream := method.IsStreamingServer() && name != pb.Calls_Carry_FullMethodName && name != pb.Dev_CheckRollback_FullMethodName
				if !ownStream && name != pb.Cluster_Status_FullMethodName {
					continue
				}
				ctx := metadata.AppendToOutgoingContext(env.ctx(), rpc.ClusterKey, value)
				stream, err := env.members[0].conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, name)
				env.must(err)
				_ = stream.SendMsg(&emptypb.Empty{}) // RecvMsg returns the error
				_ = stream.CloseSend()
				if err := stream.RecvMsg(&emptypb.Empty{}); rpc.ReasonOf(err) != want {
					t.Errorf("%s for %s: got %v, want %q", name, value, err, want)
				}
			}
		}
	})
}

// A participant can delay its answer until an operator has quarantined or removed it.
func TestRegistrationIsCheckedAgainAfterDescribe(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		l := env.addLiar()
		l.describes(func(*pb.DescribeResponse) { <-time.After(time.Second) })
		registered := make(chan error, 1)
		go func() { registered <- l.register() }()
		elapse(time.Second / 2)
		env.quarantine("liar")
		env.wantError(<-registered, rpc.ReasonParticipantUnavailable, "quarantined")
	})
}

func TestOnlyADatabaseHasApplicationBranches(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats")
		seats := pb.NewCoordinatorClient(env.connectAs(auth.Participant.Named("seats")))
		req := &pb.ApplicationOutcomesRequest{Participant: "seats", TimedOut: []string{nameOf(env.forgeReceipt("seats", "t", "run00001"))}}
		env.wantError(errorOf(seats.ApplicationOutcomes(env.ctx(), req)), rpc.ReasonParticipantUnavailable)
	})
}

func TestNodeOfAnOlderReleaseDoesNotJoin(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		req := &pb.AddMemberRequest{Node: "n2", RaftAddress: "a:1", RequestId: "1", MaxClusterVersion: fsm.MaxVersion - 1}
		env.wantError(errorOf(pb.NewMembershipClient(env.connectAs(auth.Node.Named("n2"))).AddMember(env.ctx(), req)), rpc.ReasonConflictingState, "version")
	})
}

// A participant can reject an old or misdirected call, and check what it may forget, only by what the leader tells it.
func TestLeaderTellsItsPosition(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		payloads := []*pb.Branch{{Participant: "bank", Payload: []byte("payload")}, branch("seats", add("x", 1))}
		env.mustCommit(request("first", pb.Wait_COMPLETED, payloads...))
		elapse(5 * time.Second)
		d := env.database("bank")
		st := env.status()
		next := &pb.Attempt{Generation: 1, Term: st.GetTerm(), Sequence: 2}

		submitted, err := env.coordinator(0).Outcomes(env.ctx(), &pb.OutcomesRequest{Participant: "bank"})
		if err != nil || submitted.GetWatermark() != d.Watermark || !proto.Equal(submitted.GetFloor(), next) {
			t.Errorf("an inquiry: %v, %v", submitted, err)
		}
		markers, err := env.ask(&pb.ApplicationOutcomesRequest{Committed: []string{nameOf(env.forgeReceipt("bank", "old", "run00001"))}})
		if err != nil || markers.GetWatermark() != d.Watermark {
			t.Errorf("an inquiry about markers: %v, %v", markers, err)
		}

		env.mustCommit(request("second", pb.Wait_COMPLETED, payloads...))
		for _, name := range []string{"bank", "seats"} {
			want := &pb.Fence{ClusterId: st.GetClusterId(), Generation: 1, Term: st.GetTerm(), Participant: name, Incarnation: env.info(name).GetIncarnation(), Floor: next}
			if name == "bank" {
				want.Instance = d.Instance
				want.Epoch = d.Epoch
				want.Watermark = d.Watermark
			}
			received := env.participants[name].messages("second")
			if got := received[0].GetFence(); !proto.Equal(got, want) {
				t.Errorf("the Prepare has the fence %v, want %v", got, want)
			}
			if got := received[1].GetFence().GetFinishedBelow(); !proto.Equal(got, next) {
				t.Errorf("%s may forget the attempts below %v, want %v", name, got, next)
			}
		}
	})
}

// A yes vote for the attempt before a restart must not count for the next one, because that branch is rolled back (P3).
func TestLateVoteOfARestartedAttempt(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "open", "doubtful", "slow")
		_, gate, holder := env.inDoubt("holder")
		falsify(env.participants["slow"], func(*pb.PrepareResponse) error {
			<-time.After(500 * time.Millisecond)
			return nil
		})
		end := env.submitAsync(request("t", pb.Wait_COMPLETED, branch("doubtful", add("y-holder", 1)), branch("slow", add("z", 1))))
		env.waitUntil("it has restarted", func() bool { return env.metric(0, "concordat_restarts_total", "") > 0 })
		elapse(time.Second)

		gate.release()
		env.awaitOutcome(holder, pb.Outcome_COMMIT)
		env.awaitOutcome(end, pb.Outcome_COMMIT)
		env.participants["slow"].wantValue("z", "1")
	})
}

// Receipts name their run. Without any, the run itself must tell a retry from the next run.
func TestRunsWithEqualPayloadsAreNoRetries(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.mustCommit(env.begin("t").request(branch("seats", add("x", 1))))
		env.wantError((<-env.submitAt(0, env.begin("t").request(branch("seats", add("x", 1))))).err, rpc.ReasonIDReused)
	})
}
