package fsm

import (
	"fmt"
	"math"
	"strings"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// These logs of TestEffectsAreGolden cross each limit of the state machine. They spell out the limits, so that they stay
// the same when a constant changes.

func text(bytes int) string { return strings.Repeat("x", bytes) }

func numbered(format string, n int) (list []string) {
	for i := range n {
		list = append(list, fmt.Sprintf(format, i))
	}
	return list
}

func (s *transcript) newID() string { return fmt.Sprint("t-", s.sequence) }

// beginChanged returns the Begin of a new transaction over a and b.
func (s *transcript) beginChanged(change func(*fsmpb.Begin)) *fsmpb.Command {
	return beginWith(s.newID(), s.attempt(), change, "a", "b")
}

// decideChanged logs a new transaction over a and b, and returns its decision.
func (s *transcript) decideChanged(yes bool, change func(*fsmpb.Decide)) *fsmpb.Command {
	id, a := s.newID(), s.attempt()
	s.add(begin(id, a, "a", "b"))
	c := decide(id, a, yes, VotePrepared, VotePrepared)
	change(c.GetDecide())
	return c
}

func transactionLimits(s *transcript) {
	for i := range 65 {
		s.add(register(manyName(i)))
	}
	s.cross("bytes of an id", 48, func(n int) *fsmpb.Command { return begin(text(n), s.attempt(), "a") })
	s.cross("branches", 64, func(n int) *fsmpb.Command { return s.beginChanged(manyBranches(n, 1)) })
	s.cross("bytes of a payload", 64<<10, func(n int) *fsmpb.Command { return s.beginChanged(manyBranches(1, n)) })
	s.cross("bytes of all payloads", 256<<10, func(n int) *fsmpb.Command {
		c := s.beginChanged(manyBranches(5, 60<<10))
		c.GetBegin().Branches[4].Payload = make([]byte, n-4*60<<10)
		return c
	})
	s.cross("bytes of a digest", 16, func(n int) *fsmpb.Command {
		return s.beginChanged(func(c *fsmpb.Begin) { c.Digest = make([]byte, n) })
	})
	s.cross("bytes of a name that ends in a character of two", 400, func(n int) *fsmpb.Command {
		return s.beginChanged(func(c *fsmpb.Begin) { c.Name = text(n-2) + "é" })
	})
	s.cross("bytes of all results", 4<<10, func(n int) *fsmpb.Command {
		return s.decideChanged(true, func(c *fsmpb.Decide) { c.Votes[0].Result, c.Votes[1].Result = make([]byte, 100), make([]byte, n-100) })
	})
	s.cross("bytes of a reason", 512, func(n int) *fsmpb.Command {
		return s.decideChanged(false, func(c *fsmpb.Decide) { c.Reason = &fsmpb.Reason{Participant: text(n), Message: text(n)} })
	})
	s.cross("bytes of a refusal", 512, func(n int) *fsmpb.Command {
		c := refuse(fmt.Sprint("refused-", n))
		c.GetRefuse().Message = text(n)
		return c
	})
	s.cross("bytes of the reason for giving up", 512, func(n int) *fsmpb.Command {
		decision := s.decideChanged(true, func(*fsmpb.Decide) {})
		s.add(decision)
		c := giveUp(decision.GetDecide().GetId(), attemptFrom(decision.GetDecide().GetAttempt()), "a")
		c.GetResolve().Operator = text(n - len("given up by "))
		return c
	})

	for _, code := range []uint32{15, 16} {
		c := s.decideChanged(false, func(c *fsmpb.Decide) { c.Reason.Code = code })
		s.add(c, finish(c.GetDecide().GetId(), attemptFrom(c.GetDecide().GetAttempt()), SettledDone, SettledDone))
		s.step(fmt.Sprint("outcome with reason ", code), forget(0, 0, 100))
	}
	for _, ms := range []int64{-1, math.MaxUint32, math.MaxUint32 + 1} {
		c := s.decideChanged(true, func(*fsmpb.Decide) {})
		s.addEntry(encodeAt(s.t, s.term, clock(s.index)+ms, c))
		s.step(fmt.Sprint("milliseconds until the decision ", ms))
	}
}

func registryLimits(s *transcript) {
	type participant = fsmpb.RegisterParticipant
	registration := func(change func(c *participant, n int)) func(int) *fsmpb.Command {
		return func(n int) *fsmpb.Command {
			return registerWith(fmt.Sprint("p", s.index), func(c *participant) { change(c, n) })
		}
	}
	s.cross("bytes of a participant's name", 64, func(n int) *fsmpb.Command { return registerWith(text(n), incarnation("1")) })
	s.cross("endpoints", 16, registration(func(c *participant, n int) { c.Endpoints = numbered("host:%d", n) }))
	s.cross("bytes of an endpoint", 256, registration(func(c *participant, n int) { c.Endpoints = []string{text(n)} }))
	s.cross("bytes of a kind", 64, registration(func(c *participant, n int) { c.Kind = text(n) }))
	s.cross("bytes of an incarnation", 64, registration(func(c *participant, n int) { c.Incarnation = text(n) }))
	s.cross("endpoints after a join", 16, func(n int) *fsmpb.Command {
		return registerWith("a", func(c *participant) { c.Join, c.Endpoints = true, numbered("host:%d", n-1) })
	})
	for _, endpoints := range [][]string{numbered("host:%d", 15), {"a:9000"}} {
		c := remove("a")
		c.GetRemoveParticipant().Endpoints = endpoints
		s.step(fmt.Sprint("removed endpoints ", len(endpoints)), c)
	}

	s.cross("bytes of a node's id", 64, func(n int) *fsmpb.Command { return announce(text(n)) })
	s.cross("bytes of a node's address", 256, func(n int) *fsmpb.Command {
		c := announce("n2")
		c.GetAnnounceNode().Node.HttpAddress = text(n)
		return c
	})
	s.cross("bytes of the cluster's id", 64, func(n int) *fsmpb.Command {
		c := establish(fmt.Sprint("n", n))
		c.GetEstablish().ClusterId = text(n)
		return c
	})

	s.add(registerWith("bank", asDatabase))
	s.cross("bytes of an instance", 128, func(n int) *fsmpb.Command {
		c := startEpoch("bank", uint32(n), 0)
		c.GetStartEpoch().Instance = text(n)
		return c
	})
	s.cross("epoch", 60_466_175, func(n int) *fsmpb.Command { return startEpoch("bank", uint32(n), 0) })

	splits := func(n int) *fsmpb.Command {
		return &fsmpb.Command{Kind: &fsmpb.Command_RecordSplits{RecordSplits: &fsmpb.RecordSplits{Participant: "b", Branches: numbered("t%d:r:1", n)}}}
	}
	s.cross("splits", 100, splits)
	s.step("an acknowledged split", &fsmpb.Command{Kind: &fsmpb.Command_AcknowledgeSplits{AcknowledgeSplits: &fsmpb.AcknowledgeSplits{Id: "t1"}}}, splits(101))
}

func claimLimits(s *transcript) {
	s.add(registerWith("bank", asDatabase), startEpoch("bank", 1, 0), admit("bank", 1, false))
	s.cross("bytes of a claim", 512, func(n int) *fsmpb.Command {
		c := claim(fmt.Sprint("p", n), s.m.Generation(), 0)
		c.GetClaim().Description = text(n)
		return c
	})
	s.step("a refusal while ids are lost", refuse("lost"))
	s.step("ids are no longer lost", &fsmpb.Command{Kind: &fsmpb.Command_Forget{Forget: &fsmpb.Forget{LostIdsBefore: 3}}}, refuse("lost"))
	s.step("a second claim", claim("p512", 3, 0), acknowledgeClaim("p512", false))
	s.step("a lifted quarantine", acknowledgeClaim("p512", true))
	s.step("the last generation", claim("a", 4, math.MaxUint32-1))
	s.step("a claim in the last generation", claim("b", math.MaxUint32, 0), acknowledgeClaim("b", true))
}

func accessLimits(s *transcript) {
	for _, domain := range []string{"one", "two"} {
		c := establish("n1")
		c.GetEstablish().TrustDomain = domain
		s.step("trust domain "+domain, samplePolicy(s.m.Policy()).Command(), c)
	}
	s.cross("bytes of the policy", 256<<10, func(n int) *fsmpb.Command {
		const framing = 6 // the version, and the tag and length of the string
		return (&Policy{Version: s.m.Policy().Version, Revoked: []string{text(n - framing)}}).Command()
	})
	s.step("an outdated policy", (&Policy{}).Command())

	record := func(c *fsmpb.Audit) *fsmpb.Command { return &fsmpb.Command{Kind: &fsmpb.Command_Audit{Audit: c}} }
	call := func(caller string, n int) *fsmpb.Command {
		return record(&fsmpb.Audit{Id: fmt.Sprint(caller, n), Recorder: "node/n1", Caller: caller})
	}
	s.cross("bytes of the names in an audit record", 128, func(n int) *fsmpb.Command {
		name := fmt.Sprint(n) + text(n-3)
		return record(&fsmpb.Audit{Id: name, Recorder: name, Caller: name, Credential: name, Method: name})
	})
	s.cross("bytes of an audited request", 2<<10, func(n int) *fsmpb.Command { return record(&fsmpb.Audit{Id: fmt.Sprint(n), Request: text(n)}) })
	s.cross("bytes of an audited reason and result", 512, func(n int) *fsmpb.Command {
		return record(&fsmpb.Audit{Id: fmt.Sprint(n), Reason: text(n), Result: text(n)})
	})

	s.add(call("backup/nightly", 1))
	for n := 1; n < 1000; n++ {
		s.add(call("backup/hourly", n))
	}
	s.cross("audit records of a backup identity", 1000, func(n int) *fsmpb.Command { return call("backup/hourly", n) })
	for _, n := range []int{2, 1} {
		c := call("backup/hourly", n)
		c.GetAudit().Result = "OK"
		s.step(fmt.Sprint("the result of backup ", n), c)
	}
	for n := 7; n < 10_000; n++ {
		s.add(call("operator/ann", n))
	}
	s.cross("audit records of operators and nodes", 10_000, func(n int) *fsmpb.Command { return call("operator/ann", n) })
}

// One Forget drops at most 4,096 records and as many outcomes, and a snapshot has that many outcomes in a block.
func retentionLimits(s *transcript) {
	for i := range 10_000 {
		c := refuse(fmt.Sprint("t-", i))
		c.GetRefuse().Submitter = []string{"client/large", "client/large", "client/large", "client/small"}[i%4]
		s.add(c)
	}
	for range 3 {
		s.step("records above 10", forget(0, 10, 20_000))
	}
	for range 2 {
		s.step("outcomes above 4,500", forget(0, 10, 4500))
	}
	for range 2 {
		s.step("everything", forgetAll())
	}
	s.step("since values around the last forgotten index", refuseSince("early", 10_000), refuseSince("late", 10_001))
}

// A database has at most 200,000 commits kept, of which at most 100,000 are listed as lost.
func lossLimits(s *transcript) {
	s.add(registerWith("bank", asDatabase), startEpoch("bank", 1, 0), admit("bank", 1, false))
	ids := numbered("%d", 200_001)
	for i, id := range ids {
		a := s.attempt()
		c := beginRun(id, "r", a, s.index, "bank=1")
		c.GetBegin().Branches[0].Epoch = 1
		s.add(c, finish(id, a, SettledDone))
		if i%4000 == 3999 {
			s.add(forgetAll())
		}
	}
	s.step("kept commits 200000")
	s.step("kept commits 200001", forgetAll())

	s.add(startEpoch("bank", 2, 0))
	lose := func(ids []string) *fsmpb.Command {
		c := &fsmpb.RecordCheck{Participant: "bank", Epoch: 2, Incomplete: true, IncompleteSinceMs: 5}
		for _, id := range ids {
			c.Commits = append(c.Commits, &fsmpb.RecordCheck_Commit{Id: id, LostBranches: 1})
		}
		return &fsmpb.Command{Kind: &fsmpb.Command_RecordCheck{RecordCheck: c}}
	}
	s.add(lose(ids[:100_000]))
	s.add(lose(ids[100_000:100_001]))
	s.add(admit("bank", 2, true))
	s.step("lost commits 100001", raiseWatermark("bank", 2, s.m.Position()))
	s.step("acknowledged losses", acknowledgeLosses("bank", 2))
}
