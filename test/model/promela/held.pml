/* Held branches: several calls to one service in a run.
 *
 * Verifies H2, H3, H5 and H6 of docs/design/libraries/hold.md for one run. The caller makes up to CALLS calls to the services FRONT and
 * BACK. FRONT may call BACK, so there are two paths to it. A request that was sent may be executed at any later time,
 * several times or never, with EXECS executions in all. A handler may fail after its work. A sender takes any one
 * response, or gives up and continues. A hold may vanish at any time: by a crash, a timeout or a drop.
 * The lock of L3 allows one branch in a database, so a service has one hold.
 *
 * Safety: a run that commits has prepared exactly the executions that the caller counts on, and each of them saw
 * exactly the earlier ones. The work of an execution that only read is its locks.
 *
 * Not modelled: time, liveness, call-backs, services that do not hold, and the cluster. A miss at another replica
 * changes nothing, and so is left out too. */
#ifdef TRACE
#define EV(...) printf(__VA_ARGS__);
#else
#define EV(...)
#endif
#ifndef EXECS
#define EXECS 4 /* at most 5 */
#endif
#define CALLS 3
#define FRONT 0
#define BACK 1

/* Executions are numbered from 1 in the order in which they begin. A set of them is a bit mask. */
#define BIT(e) (1 << (e))
#define UPTO(e) (BIT(e + 1) - 1)

mtype = { unused, held, prepared,       /* a branch */
          working, counts, failed };    /* an execution */

/* known is a ghost variable: the executions that the sender counts on. */
typedef Message { bit to; byte ticket[2]; byte known };

/* the network. Request CALLS + e is the call that execution e makes. */
Message request[CALLS + EXECS + 1], response[EXECS + 1];
bool sent[CALLS + EXECS + 1];

/* the executions */
byte executions;
mtype status[EXECS + 1];
byte cause[EXECS + 1], stepName[EXECS + 1];
byte beganBack;                         /* those whose call has begun the hold at BACK */

/* the services */
mtype branch[2] = unused;
byte work[2], steps[2], serving[2];
bool prepareForwarded;

/* the caller */
Message caller;
byte calls, waiting;
bool began[2], done[2], preparing;

/* ghost variables */
byte ranAt[2], sawWrong;

/* Scratch variables are 0 between steps, so that they add no states. */
byte found, i, service, parent;
#define STEP(guard, action) :: d_step { guard -> action; found = 0; i = 0; service = 0; parent = 0 }

inline send(q, target, source) {
	request[q].to = target;
	request[q].ticket[FRONT] = source.ticket[FRONT];
	request[q].ticket[BACK] = source.ticket[BACK];
	request[q].known = source.known;
	sent[q] = true
}

inline call(s) {
	EV("EV call request=%d service=%d\n", calls, s)
	send(calls, s, caller);
	waiting = waiting | BIT(calls);
	calls++
}

inline findStep(at, wanted) {
	for (i : 1 .. EXECS) {
		if
		:: branch[at] == held && (steps[at] & BIT(i)) && stepName[i] == wanted -> found = i
		:: else
		fi
	}
}

inline vanish(at) {
	EV("EV vanish service=%d\n", at)
	branch[at] = unused;
	work[at] = 0;
	steps[at] = 0
}

/* A service goes back to the step of the ticket (H3), or begins a hold. Then it runs the handler. */
inline execute(q) {
	service = request[q].to;
	findStep(service, request[q].ticket[service]);
	if
	:: found ->
#ifndef BUG_H3_NO_ROLLBACK_AT_CALL
		work[service] = work[service] & UPTO(found);
#endif
#ifndef BUG_H3_UNDONE_STEP_VALID
		steps[service] = steps[service] & UPTO(found);
#endif
#ifdef BUG_H3_LATER_CALL_RESTARTS
		work[service] = 0;
#endif
	:: branch[service] == unused && request[q].ticket[service] == 0 -> found = true
#ifdef BUG_H3_UNKNOWN_STEP_BEGINS
	:: branch[service] == unused && request[q].ticket[service] -> found = true
#endif
#ifdef BUG_H6_REOPENS_PREPARED
	:: branch[service] == prepared && request[q].ticket[service] -> found = true
#endif
	:: else
	fi;

	if
	:: found ->
		executions++;
		EV("EV execute execution=%d request=%d service=%d\n", executions, q, service)
		branch[service] = held;
		serving[service]++;
		status[executions] = working;
		cause[executions] = q;

		if
		:: work[service] != (request[q].known & ranAt[service]) -> sawWrong = sawWrong | BIT(executions)
		:: else
		fi;
		work[service] = work[service] | BIT(executions);
		ranAt[service] = ranAt[service] | BIT(executions);
		response[executions].to = service;
		response[executions].known = request[q].known | BIT(executions);

		if
		:: service == FRONT -> send(CALLS + executions, BACK, request[q])
		:: else
		fi
	:: else
	fi
}

inline issueTicket(e) {
	EV("EV ticket execution=%d\n", e)
	service = response[e].to;
	serving[service]--;
	status[e] = counts;
#ifdef BUG_H3_COUNTED_STEPS
	stepName[e] = request[cause[e]].ticket[service] + 1;
#else
	stepName[e] = e;
#endif
	steps[service] = steps[service] | BIT(e);
	response[e].ticket[service] = stepName[e]
}

/* A 404: the service undoes its own writes, and passes on no ticket of its call. The sender counts on its reads only. */
inline failReadOnly(e) {
#ifndef BUG_H2_READ_ONLY_IGNORES_CALLS
	response[e].ticket[BACK] = 0;
	beganBack = beganBack & ~BIT(e);
#endif
	response[e].known = request[cause[e]].known | BIT(e);
	issueTicket(e)
}

/* A failure without a ticket, as after a cancellation. */
inline fail(e) {
	EV("EV fail execution=%d\n", e)
	service = response[e].to;
	serving[service]--;
	status[e] = failed;
	if
	:: steps[service] == 0 && branch[service] == held -> vanish(service)
	:: else
	fi
}

inline receive(e) {
	EV("EV receive execution=%d\n", e)
	service = response[e].to;
	if
	:: cause[e] < CALLS ->
		waiting = waiting & ~BIT(cause[e]);
		if
		:: status[e] == counts ->
			caller.known = caller.known | response[e].known;
			began[service] = began[service] || caller.ticket[service] == 0
		:: else
		fi;
		for (i : FRONT .. BACK) {
			caller.ticket[i] = (response[e].ticket[i] -> response[e].ticket[i] : caller.ticket[i])
		}
	:: else ->
		parent = cause[e] - CALLS;
		response[parent].known = response[parent].known | response[e].known;
		beganBack = beganBack | (request[cause[e]].ticket[BACK] -> 0 : BIT(parent));
#ifndef BUG_H2_NESTED_TICKET_LOST
		response[parent].ticket[BACK] = response[e].ticket[BACK]
#endif
	fi
}

inline prepare(s) {
	findStep(s, caller.ticket[s]);
	if
	:: found ->
		EV("EV prepare service=%d\n", s)
#ifndef BUG_H3_NO_ROLLBACK_AT_PREPARE
		work[s] = work[s] & UPTO(found);
#endif
		prepareForwarded = prepareForwarded || (steps[s] & UPTO(found) & beganBack);
		branch[s] = prepared;
		done[s] = true
	:: else
	fi
}

#define submitted(s) (done[s] && branch[s] == prepared -> work[s] : 0)

/* The Submit may be logged now, or at any later time. */
inline commit() {
	EV("EV commit\n")
	assert((submitted(FRONT) | submitted(BACK)) == caller.known && !(sawWrong & caller.known));
#ifdef REACH
	/* It has used both paths to BACK, where execution 3 was undone. */
	assert(!(prepareForwarded && caller.known == (BIT(1) | BIT(2) | BIT(4)) && cause[4] < CALLS && ranAt[FRONT] == BIT(1)))
#endif
}

#define hasAnswer(e) (response[e].known > UPTO(e))
#define awaited(e) (cause[e] < CALLS -> (waiting & BIT(cause[e])) : (status[cause[e] - CALLS] == working && !hasAnswer(cause[e] - CALLS)))

#ifdef BUG_H2_TWO_REQUESTS_AT_ONCE
#define idle(s) true
#else
#define idle(s) (serving[s] == 0)
#endif

#ifdef BUG_H2_TICKETS_OF_FAILURE
#define usable(e) (status[e] == counts || status[e] == failed && cause[e] < CALLS)
#else
#define usable(e) (status[e] == counts)
#endif

#ifdef BUG_H2_PARALLEL_CALLS
#define mayCall true
#else
#define mayCall (waiting == 0)
#endif

#ifdef BUG_H5_TICKET_NOT_DONE
#define ready(s) (!began[s] || done[s])
#else
#define ready(s) (caller.ticket[s] == 0 || done[s])
#endif

#ifdef BUG_H6_DROP_AFTER_PREPARE
#define mayVanish(s) (branch[s] != unused)
#else
#define mayVanish(s) (branch[s] == held)
#endif

#define REQUEST(q) STEP(sent[q] && executions < EXECS && idle(request[q].to), execute(q))
#define EXECUTION(e) \
	REQUEST(CALLS + e) \
	STEP(status[e] == working, issueTicket(e)) \
	STEP(status[e] == working, failReadOnly(e)) \
	STEP(status[e] == working, fail(e)) \
	STEP(usable(e) && awaited(e), receive(e))
#define SERVICE(s) \
	STEP(!preparing && calls < CALLS && mayCall, call(s)) \
	STEP(mayVanish(s) && serving[s] == 0, vanish(s)) \
	STEP(preparing && (began[s] || s == BACK && prepareForwarded) && idle(s), prepare(s))

active proctype world() {
end:
	do
	REQUEST(0) REQUEST(1) REQUEST(2)
	SERVICE(FRONT) SERVICE(BACK)
	EXECUTION(1) EXECUTION(2) EXECUTION(3) EXECUTION(4)
#if EXECS > 4
	EXECUTION(5)
#endif
	STEP(waiting, waiting = 0) /* the caller gives up its call */
	STEP(!waiting && !preparing, preparing = true)
	STEP(preparing && ready(FRONT) && ready(BACK), commit())
	od
}
