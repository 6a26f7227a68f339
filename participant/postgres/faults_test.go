package postgres

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

// These tests reach checks that an earlier check normally makes unnecessary, or that need a damaged journal.

// P5. Outside a transaction block, PREPARE TRANSACTION reports no error, but prepares nothing. PostgreSQL 18 treats a
// pipeline as a transaction block, and does prepare it.
func TestOnlyTheCommandTagProvesThePrepare(t *testing.T) {
	t.Parallel()
	_, s := openStore(t, Options{})
	ctx := within(t)
	conn, err := s.acquire(ctx, s.work)
	must(t, err)
	defer s.release(conn, false)

	x := &execution{s: s, w: next(), owner: s.owner(), conn: conn, seed: "1"}
	p := &pipeline{conn: conn.Conn()}
	p.queueOwn(ctx, handler{}, sqlSetSeal, []byte("0"), []byte(x.seed)) // so that the check of the seal passes
	x.queuePrepare(ctx, p)
	got := x.sendPrepare(ctx, p)

	var version int
	must(t, conn.QueryRow(ctx, "SELECT current_setting('server_version_num')::int").Scan(&version))
	want := errUndone
	if version >= 180000 {
		want = nil
	}
	if !errors.Is(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

// P5. A session that cannot be ended may still prepare the branch, so the vote must not be ABORTED.
func TestNoVoteWhileTheSessionMayStillPrepare(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	do(t, connect(t, server.AdminDSN(b.name)), "REVOKE EXECUTE ON FUNCTION pg_terminate_backend FROM PUBLIC")

	x := &execution{s: s, w: next()}
	_, err := x.recoverVote(within(t), nil, io.ErrUnexpectedEOF)
	branchtest.MustBeTransient(t, err, "the result of PREPARE TRANSACTION is unknown")
}

// P8. The floor stands for the tombstones that were forgotten.
func TestDamagedFloorIsNotTakenForZero(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	held := next(addOne("held"))
	mustPrepare(t, s, held)
	do(t, connect(t, server.AdminDSN(b.name)), `UPDATE concordat.participant SET floor = '\xff'`)

	for _, w := range []resource.Work{held, next(addOne("new"))} {
		if vote, err := s.Prepare(within(t), w); err == nil {
			t.Errorf("%s: got %+v", w.ID, vote)
		}
	}
}

// The entry may have been damaged since the caller has read it.
func TestDamagedEntryIsNotFolded(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	admin := connect(t, server.AdminDSN(b.name))
	do(t, admin, `INSERT INTO concordat.entry (participant, id, body) VALUES ('suite', 't', '\xff')`)

	conn, err := s.acquire(within(t), s.control)
	must(t, err)
	defer conn.Release()
	if err := s.fold(within(t), conn.Conn(), "t"); err == nil || number(t, admin, "SELECT count(*) FROM concordat.entry") != 1 {
		t.Errorf("the entry was replaced: %v", err)
	}
}

// Any role can prepare a transaction under the name of a branch, and the agent cannot tell which of the two is real.
func TestSecondBranchOfAnIDIsNotSettled(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	genuine, forged := next(addOne("k")), next()
	forged.ID = genuine.ID
	mustPrepare(t, s, genuine)
	b.do("BEGIN", "PREPARE TRANSACTION "+quoteGID(s.owner(), forged.Ref))

	if settled, err := s.Commit(within(t), forged.Ref); err == nil {
		t.Errorf("got %+v", settled)
	}
	b.mustCount("k", 0)
}

// The branch may have been settled, and the watermark raised, since Forget has looked at the other entries.
func TestForgettingInAnOverlayChecksAgain(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	settled, held := next(addOneNoResult("a")), next(addOneNoResult("b"))
	mustRun(t, s, settled)
	mustPrepare(t, s, held)
	forget := func(w resource.Work) error {
		return s.forgetHeld(within(t), next().Attempt, w.ID, []resource.Ref{w.Ref})
	}

	must(t, forget(settled))
	s.RequireWatermark(1 << 40)
	branchtest.MustBeTransient(t, forget(held), "keeps the evidence")
	if n := number(t, connect(t, server.AdminDSN(b.name)), "SELECT count(*) FROM concordat.overlay"); n != 0 {
		t.Errorf("%d overlays were written", n)
	}
}

// In the escape format, 'abcd' would be read as the byte 0xcd.
func TestBytesInAnotherFormatAreNoResult(t *testing.T) {
	t.Parallel()
	_, s := openStore(t, Options{})
	mustAbort(t, s, next(sql("SELECT set_config('bytea_output', 'escape', true)"), sql("SELECT 'abcd'::bytea")), pb.Reason_FAILED, "bytea_output")
}

// The value fits, but its JSON does not. The branch must not vote without its result.
func TestResultThatCannotBeEncodedIsNotPrepared(t *testing.T) {
	t.Parallel()
	_, s := openStore(t, Options{})
	mustAbort(t, s, next(sql(fmt.Sprintf("SELECT repeat('a', %d)", fsm.MaxResultBytes-10))), pb.Reason_INVALID, "result")
}

func TestServerWhoseTestWriteFailsIsNotListed(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	instance := branchtest.Instance(t, s).GetName()
	do(t, connect(t, server.AdminDSN(b.name)), "REVOKE UPDATE ON concordat.participant FROM "+b.name)

	mustReach(within(t), t, s, "", instance)
	mustReach(within(t), t, s, instance)
}

func TestUnreadParticipantsDoNotPassTheCheckOfTheCluster(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	b.do("BEGIN")
	_, _ = b.direct().Exec(within(t), "SELECT 1 / 0") // so that the next statement fails
	if err := s.checkCluster(within(t), b.direct()); err == nil {
		t.Error("the check has passed")
	}
}

// Such a session could have another encoding, and would store the arguments of a branch garbled.
func TestSessionWithoutItsSettingsIsNotUsed(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	do(t, connect(t, server.AdminDSN(b.name)), "REVOKE EXECUTE ON FUNCTION set_config FROM PUBLIC")
	if err := s.initBranchSession(within(t), b.direct()); !strings.Contains(fmt.Sprint(err), "set up the session") {
		t.Errorf("got %v", err)
	}
}

// The agent asks for the outcomes of only those branches that it has listed.
func TestFailedListingIsNotAnEmptyOne(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	do(t, connect(t, server.AdminDSN(b.name)), "REVOKE EXECUTE ON FUNCTION pg_prepared_xact FROM PUBLIC")

	if held, err := s.Held(within(t)); err == nil {
		t.Errorf("Held = %v", held)
	}
	if branches, err := s.PreparedApplications(within(t)); err == nil {
		t.Errorf("PreparedApplications = %v", branches)
	}
}

// The INSERT returns its rows before the commit. Without a durable tombstone, a late Prepare would succeed.
func TestTombstonesCountOnlyOnceTheyAreCommitted(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	do(t, connect(t, server.AdminDSN(b.name)),
		"CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE division_by_zero; END'",
		"CREATE CONSTRAINT TRIGGER fail AFTER INSERT ON concordat.entry INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION fail()")

	w := next()
	if confirmed := s.refuseBatch(map[string]resource.Ref{w.ID: w.Ref}); confirmed[w.Ref] {
		t.Error("the rollback is confirmed")
	}
}

// F2. The DSN may lead each new connection to another server, such as a former primary.
func TestSessionOnAnotherInstanceIsNotUsed(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	s.Use("another")

	branchtest.MustBeTransient(t, s.initBranchSession(within(t), b.direct()), "another")
	branchtest.MustBeTransient(t, s.initJournalSession(within(t), b.direct()), "another")
}
