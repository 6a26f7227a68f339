/* Interactive transactions: calls run operations in open branches, and the commit names their receipts.
 *
 * Verifies H1 to H5 and H7 of docs/interactive-protocol.md. A caller makes two calls to participant 0, in
 * sequence or in parallel. To serve the second, the service calls participant 1. Each participant has two
 * endpoints over one database. A request is delivered never, once or twice, at any time, to either endpoint.
 * A response may be lost, and its caller may give up and continue. An open branch may be lost at any time.
 * The leader may change, which may lose the Begin.
 *
 * Safety: a commit contains the operations of exactly those calls that their callers saw succeed, each once,
 * and each call saw the operations that were acknowledged before it.
 * -DCALM (nothing is lost and no call fails): a leader change aborts nothing.
 *
 * Not modelled: phase 2 (see twophase.pml); locks, timeouts and several transactions (see runs.pml). */
#ifdef TRACE
#define EV(...) printf(__VA_ARGS__);
#else
#define EV(...)
#endif
#ifdef CALM
#define calm true
#define MAXAGAIN 0
#define MAXLOST 0
#else
#define calm false
#endif
#ifndef MAXAGAIN
#define MAXAGAIN 1     /* requests that are delivered twice */
#endif
#ifndef MAXLOST
#define MAXLOST 1      /* branches that are lost */
#endif
#define MAXELEC 1      /* changes of leader */

/* Operations are numbered; a set of them is a byte. 0 and 1 are the client's first call,
 * delivered once and again, 2 and 3 its second one; 4 and 5 the call that 2 makes, 6 and 7 the one that 3 makes. */
#define bit(e) (1 << (e))
#define NOWHERE 9

/* Branch 2p + i is owned by endpoint i of participant p. */
#define FREE 0         /* no branch and no journal entry */
#define OPEN 1
#define CHECKED 2      /* asked to prepare: the receipts match */
#define PREPARED 3
#define UNDONE 4       /* rolled back after the vote; the journal has the id */
byte state[4], work[4];

byte calls[2], copies[2];    /* the client's calls: 0 not made, 1 waits, 2 answered, 3 given up; how often delivered */
byte inner[2], icopies[2];   /* the same of the calls that 2 and 3 make */
byte done, failed;           /* work whose answer is on its way; those that are errors */
byte taken;                  /* work at participant 1 whose answer 2 or 3 took */
byte answered, receipts;     /* what the client was told is done, and what its receipts say */
bool rollbackOnly;           /* a call failed after one of its operations had succeeded */
byte known, blind;           /* answered before the second call was made; work that did not see that */
byte second;                 /* work that was done at endpoint 1 */

bool submitted, begun;
byte yes, no, orphans;       /* branches: votes; perhaps prepared for an attempt that never began */
byte again, lost, elections;
byte q, i, e, n;             /* scratch */

#define more(c) (c == 0 || (c == 1 && again < MAXAGAIN))
#define at(q) (((q) < 2 -> 15 : 240) & (((q) & 1) -> (second) : (255 - second)))
#define named(q) ((receipts & at(q)) != 0)
#define votes(q) (!named(q) || (yes & bit(q)) != 0)
#define size(m) (((m) & 1) + (((m) >> 1) & 1) + (((m) >> 2) & 1) + (((m) >> 3) & 1) + (((m) >> 4) & 1) + (((m) >> 5) & 1) + (((m) >> 6) & 1) + (((m) >> 7) & 1))

#if defined(BUG_H1_NO_CHECK)
#define matches(q) true
#elif defined(BUG_H1_COUNT_ONLY)
#define matches(q) (size(work[q]) == size(receipts & at(q)))
#else
#define matches(q) (work[q] == (receipts & at(q)))
#endif

#ifdef BUG_H5_LATE_OPERATION
#define accepts(q) (state[q] == OPEN || state[q] == CHECKED)
#else
#define accepts(q) (state[q] == OPEN)
#endif

#if defined(CALM) && !defined(BUG_H7_EARLY_ROLLBACK)
#define late false      /* the client submits again within the grace period */
#else
#define late true
#endif

#define sound(q) (!named(q) || (work[q] == (answered & at(q)) && (work[q] & blind) == 0))

/* serve runs operation e at participant p. q is the branch that it went into, or NOWHERE if it was refused. */
inline serve(p, e) {
#ifdef BUG_H4_TWO_OWNERS
	if :: i = 0 :: i = 1 fi;
	q = 2 * p + i;
	if :: state[q] != FREE && !accepts(q) -> q = NOWHERE :: else fi;
#else
	if :: i = 0 :: lost > 0 -> i = 1 fi;    /* by symmetry, the first owner is endpoint 0 */
	if
	:: accepts(2 * p) -> q = 2 * p            /* joins the branch at its owner */
	:: accepts(2 * p + 1) -> q = 2 * p + 1
	:: state[2 * p] == FREE && state[2 * p + 1] == FREE -> q = 2 * p + i
	:: else -> q = NOWHERE                  /* the id is locked or in the journal */
	fi;
#endif
	if
	:: q != NOWHERE ->
		if :: state[q] == FREE -> state[q] = OPEN :: else fi;
		if :: q & 1 -> second = second | bit(e) :: else fi;
		if :: p == 0 && e >= 2 && (known & ~work[q]) != 0 -> blind = blind | bit(e) :: else fi;
		EV("EV operation e=%d branch=%d\n", e, q)
		work[q] = work[q] | bit(e)
	:: else
	fi
}

inline count(c) { again = again + c; c++ }
inline lose(x) { EV("EV lost branch=%d\n", x) lost++; state[x] = FREE; work[x] = 0 }
inline undo(x) { EV("EV rollback branch=%d\n", x) state[x] = UNDONE; work[x] = 0 }
inline forget() { done = done & 3; failed = 0; taken = 0 } /* the client no longer waits for the second call */
inline clean() { q = 0; i = 0; e = 0; n = 0 }

active proctype system() {
	do
	/* The client calls, takes an answer, or gives up and goes on. */
	:: atomic { calls[0] == 0 -> calls[0] = 1 }
	:: atomic { calls[0] != 0 && calls[1] == 0 -> calls[1] = 1; known = answered & 15 }
	:: atomic { calls[0] == 1 && (done & 3) != 0 ->
		if :: (done & 1) != 0 -> e = 0 :: (done & 2) != 0 -> e = 1 fi;
		calls[0] = 2; answered = answered | bit(e); receipts = receipts | bit(e); done = done & ~3; clean() }
	:: atomic { calls[1] == 1 && (done & 12) != 0 ->
		if :: (done & 4) != 0 -> n = 0 :: (done & 8) != 0 -> n = 1 fi;
		calls[1] = 2;
		e = bit(2 + n) | (taken & (48 << (2 * n)));
		if
		:: (failed & bit(2 + n)) == 0 ->
			answered = answered | e;
#ifdef BUG_H3_RECEIPTS_DROPPED
			e = e & 15;
#endif
			receipts = receipts | e
		:: else ->
#ifdef BUG_H2_FAILED_CALL_COUNTS
			receipts = receipts | e
#else
			rollbackOnly = true
#endif
		fi; forget(); clean() }
	:: atomic { !calm && calls[0] == 1 -> calls[0] = 3; done = done & ~3 }
	:: atomic { !calm && calls[1] == 1 -> calls[1] = 3; forget() }

	/* Requests arrive, now or at any time later. */
	:: atomic { calls[0] != 0 && more(copies[0]) ->
		e = copies[0]; count(copies[0]); serve(0, e);
		if :: q != NOWHERE && calls[0] == 1 -> done = done | bit(e) :: else fi; clean() }
	:: atomic { calls[1] != 0 && more(copies[1]) ->
		n = copies[1]; e = 2 + n; count(copies[1]); serve(0, e);
		if :: q != NOWHERE -> inner[n] = 1 :: else fi; clean() }
	:: atomic { (inner[0] != 0 && more(icopies[0])) || (inner[1] != 0 && more(icopies[1])) ->
		if :: inner[0] != 0 && more(icopies[0]) -> n = 0 :: inner[1] != 0 && more(icopies[1]) -> n = 1 fi;
		e = 4 + 2 * n + icopies[n]; count(icopies[n]); serve(1, e);
		if :: q != NOWHERE && inner[n] == 1 && calls[1] == 1 -> done = done | bit(e) :: else fi; clean() }

	/* The service takes the answer of participant 1, or gives up; then it answers, perhaps with an error. */
	:: atomic { (inner[0] == 1 && (done & 48) != 0) || (inner[1] == 1 && (done & 192) != 0) ->
		if
		:: inner[0] == 1 && (done & 16) != 0 -> e = 4
		:: inner[0] == 1 && (done & 32) != 0 -> e = 5
		:: inner[1] == 1 && (done & 64) != 0 -> e = 6
		:: inner[1] == 1 && (done & 128) != 0 -> e = 7
		fi;
		n = (e - 4) / 2; inner[n] = 2; taken = taken | bit(e); done = (done & ~(48 << (2 * n))) | bit(2 + n);
		if :: true :: !calm -> failed = failed | bit(2 + n) fi; clean() }
	:: atomic { !calm && calls[1] == 1 && (inner[0] == 1 || inner[1] == 1) ->
		if :: inner[0] == 1 -> n = 0 :: inner[1] == 1 -> n = 1 fi;
		inner[n] = 3; done = (done & ~(48 << (2 * n))) | bit(2 + n); clean() }

	/* A branch that is not prepared is lost. */
	:: atomic { lost < MAXLOST && (state[0] == OPEN || state[0] == CHECKED) -> lose(0) }
	:: atomic { lost < MAXLOST && (state[1] == OPEN || state[1] == CHECKED) -> lose(1) }
	:: atomic { lost < MAXLOST && (state[2] == OPEN || state[2] == CHECKED) -> lose(2) }
	:: atomic { lost < MAXLOST && (state[3] == OPEN || state[3] == CHECKED) -> lose(3) }

	/* Submit, Begin, a change of leader. */
	:: atomic { !submitted && calls[0] >= 2 && calls[1] >= 2 && receipts != 0 ->
		if
		:: rollbackOnly -> goto abort
#ifndef BUG_H4_TWO_OWNERS
		:: !rollbackOnly && ((named(0) && named(1)) || (named(2) && named(3))) -> goto abort /* one participant, one branch */
#endif
		:: else -> EV("EV submit receipts=%d\n", receipts) submitted = true
		fi }
	:: atomic { submitted && !begun -> begun = true }
	:: atomic { submitted && elections < MAXELEC ->
		EV("EV elect begun=%d\n", begun)
		elections++; yes = 0; no = 0;
		if :: !begun -> submitted = false; orphans = 15 :: else fi } /* lost: the client submits again */

	/* A branch is asked to prepare, perhaps before the Begin is applied (P2). */
	:: atomic { submitted -> if :: q = 0 :: q = 1 :: q = 2 :: q = 3 fi;
		if
		:: !named(q) || ((yes | no) & bit(q)) != 0
		:: else ->
			orphans = orphans & ~bit(q); /* a newer attempt with the same digest takes it over */
			if
			:: state[q] == OPEN && matches(q) -> state[q] = CHECKED
			:: state[q] == OPEN && !matches(q) -> state[q] = FREE; work[q] = 0; no = no | bit(q)
			:: state[q] == CHECKED ->
				state[q] = PREPARED;
				yes = yes | bit(q)
			:: state[q] == PREPARED -> yes = yes | bit(q)
			:: else -> no = no | bit(q)
			fi
		fi; clean() }

	/* In doubt, a branch asks, and is told that its attempt never began. */
	:: atomic { late && (orphans & 1) != 0 && state[0] == PREPARED -> undo(0) }
	:: atomic { late && (orphans & 2) != 0 && state[1] == PREPARED -> undo(1) }
	:: atomic { late && (orphans & 4) != 0 && state[2] == PREPARED -> undo(2) }
	:: atomic { late && (orphans & 8) != 0 && state[3] == PREPARED -> undo(3) }

	/* The decision. What is prepared then does not change any more. */
	:: atomic { submitted && begun && (no != 0 || !calm) -> goto abort }
	:: atomic { submitted && begun && no == 0 && votes(0) && votes(1) && votes(2) && votes(3) ->
		EV("EV commit acknowledged=%d work=%d\n", answered, work[0] | work[1] | work[2] | work[3])
		assert(receipts == answered);
		assert(sound(0) && sound(1) && sound(2) && sound(3));
#ifdef REACH
		assert(lost == 0 || elections == 0 || copies[1] < 2 || !named(2));
#endif
		goto over }
	:: else -> goto over
	od;
abort:	assert(!calm);
over:	skip
}
