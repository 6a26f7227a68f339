/* Runs of interactive transactions: locks, timeouts and retries.
 *
 * Verifies H6 and H8 to H10 of docs/interactive-protocol.md. Two callers lock one row at each of two
 * participants, in opposite order, and submit. They run again after a conflict or a lost branch. Up to
 * MAXFAULT times a caller dies, an idle timeout ends the branch of a slow caller, or the response to a Submit
 * is lost. The Release of a run may be delivered again at any time. Time is abstract: a timeout may expire
 * at any step, and eventually expires if the caller is dead.
 * -DSAMEID: both callers execute the same request under an id that they chose.
 *
 * Safety: no deadlock and no lock at the end (invalid end state); a committing branch has its lock; a request
 * commits at most once; a branch is lost only after a fault.
 * Liveness (weak fairness; with -DLIVE caller 1 begins new transactions forever): `commits`, caller 0 does
 * not starve.
 *
 * Not modelled: receipts, endpoints and leader changes (see interactive.pml); queues of several waiters (see
 * locks.pml); the limit on lock waits, which the model does not need. */
#ifdef TRACE
#define EV(...) printf(__VA_ARGS__);
#else
#define EV(...)
#endif
#ifndef MAXFAULT
#define MAXFAULT 2
#endif

#define NONE     0
#define WAITS    1
#define OPEN     2
#define PREPARED 3
#define B(c,p) b[2*(c) + (p)]

byte b[4];
bit older = 1;         /* the caller with the higher priority */
bool dead[2], done[2];
bool released[2];      /* a Release of an earlier run is in the network */
bool chosen[2];        /* the run uses the id that both callers chose */
bool begun;            /* the cluster has a record of that id */
byte committed[2];     /* by request */
byte faults;

#ifdef SAMEID
#define request 0
#else
#define request c
#endif

#ifdef BUG_H6_EXPIRES_PREPARED
#define expires(c,p) (B(c,p) >= OPEN)
#else
#define expires(c,p) (B(c,p) == OPEN)
#endif

#ifdef BUG_H8_WAITS_FOR_ANY
#define mayWait(c,p) true
#else
#define mayWait(c,p) (older == c || B(1-c,p) == PREPARED)
#endif

inline unlock(u, q) {
	if :: B(u,q) >= OPEN && B(1-u,q) == WAITS -> B(1-u,q) = OPEN :: else fi;
	B(u,q) = NONE
}

inline operation(p) {
	atomic {
		if
		:: B(1-c,p) == NONE -> EV("EV lock c=%d p=%d\n", c, p) B(c,p) = OPEN
		:: B(1-c,p) != NONE && mayWait(c,p) && !(chosen[0] && chosen[1]) -> EV("EV wait c=%d p=%d\n", c, p) B(c,p) = WAITS
		:: else -> EV("EV conflict c=%d p=%d\n", c, p) goto again
		fi }
	atomic { B(c,p) != WAITS ->
		if
		:: faults < MAXFAULT -> EV("EV dies c=%d\n", c) faults++; dead[c] = true; goto finish
		:: true
		fi }
}

inline prepare(p) {
	atomic {
		if
		:: B(c,p) == OPEN -> EV("EV prepared c=%d p=%d\n", c, p) B(c,p) = PREPARED
		:: else ->
			EV("EV lost c=%d p=%d\n", c, p)
			assert(faults > 0);
			if :: chosen[c] -> goto rollback :: else -> goto again fi /* a decided id keeps its outcome */
		fi }
}

active [2] proctype caller() {
	bit c = _pid;
#ifdef SAMEID
	chosen[c] = true;
#endif
start:	skip;
#ifdef BUG_H9_NEW_PRIORITY
	older = 1 - c;
#endif
	operation(c);
	operation(1-c);
	atomic { /* Submit */
		if
		:: chosen[c] && begun -> goto rollback
		:: else -> begun = begun || chosen[c]
		fi }
	prepare(0);
	prepare(1);
	atomic {
		EV("EV commit c=%d\n", c)
		committed[request]++;
		assert(B(c,0) == PREPARED && B(c,1) == PREPARED && committed[request] == 1);
#ifdef REACH
		assert(!(released[c] && dead[1-c]));
#endif
		unlock(c, 0); unlock(c, 1);
#ifdef BUG_H9_RUNS_AFTER_UNKNOWN
		if :: faults < MAXFAULT -> EV("EV unknown c=%d\n", c) faults++; goto again :: true fi;
#endif
#ifdef LIVE
		if :: c == 1 -> committed[1] = 0; older = 0; goto start :: else fi;
#endif
		goto finish }
again:	atomic {
		unlock(c, 0); unlock(c, 1); released[c] = true;
#ifdef BUG_H10_NEW_ID
		chosen[c] = false;
#endif
		goto start }
rollback:
	atomic { unlock(c, 0); unlock(c, 1) }
finish:	done[c] = true;
	B(c,0) == NONE && B(c,1) == NONE /* blocks forever if a lock is left */
}

/* Everything that ends one branch without its caller. */
active [4] proctype timer() {
	bit c = (_pid - 2) / 2, p = _pid % 2;
end:	do
	:: atomic { faults < MAXFAULT && expires(c,p) -> EV("EV timeout c=%d p=%d\n", c, p) faults++; unlock(c, p) }
#ifndef BUG_H6_NO_TIMEOUT
	:: atomic { dead[c] && expires(c,p) -> EV("EV timeout c=%d p=%d\n", c, p) unlock(c, p) }
#endif
#ifdef BUG_H6_RELEASES_OTHER_RUN
	:: atomic { released[c] && chosen[c] && B(c,p) == OPEN -> EV("EV release c=%d p=%d\n", c, p) unlock(c, p) }
#endif
	od
}

ltl commits { [] (!done[0] -> <> done[0]) }
