/* Locks: several transactions contend for the same keys at several participants.
 *
 * Verifies P12 as implemented in participant/kv (rule L1 in lock.go). Wait-die: a transaction waits only
 * for a younger holder and aborts otherwise. This is rechecked whenever the holder or the queue changes. A
 * prepared branch is never the victim, and a retry keeps its original age.
 *
 * NT transactions lock one key at each of two participants, in any order, and retry until they commit. The
 * leader remembers votes. A participant's crash drops its waiters and keeps its prepared branches.
 * -DTAKEOVER: after a failover a younger attempt takes over a transaction, whose prepared branch keeps its
 * age.
 *
 * Safety: no deadlock (invalid end state), L1, and a committing branch still holds its lock.
 * Liveness (weak fairness; with -DLIVE new transactions begin forever): `commits`, no transaction starves.
 *
 * Not modelled: shared locks, upgrades and plain reads (see the tests of participant/kv), the log, lost
 * messages and deadlines. The model needs no lock timeout. */
#ifdef TRACE
#define EV(...) printf(__VA_ARGS__);
#else
#define EV(...)
#endif
#ifndef NT
#define NT 3
#endif
#ifndef MAXCRASH
#define MAXCRASH 1
#endif
#ifndef MAXTAKE
#define MAXTAKE 1
#endif

#define OUT   0       /* not requested yet, or lost in a crash */
#define WAITS 1
#define HELD  2       /* locked and prepared */
#define DIED  3
#define B(p,t) b[(p)*NT + (t)]

byte b[2*NT];
byte age[NT];                      /* of the transaction: 0 is the oldest */
byte votes[NT];                    /* bit p: the leader has p's yes */
byte crashes = 0;
bool wants = true;                 /* transaction 0 has not committed yet */

#ifdef TAKEOVER
byte bage[2*NT], newest = NT - 1, takes = 0;
#define AGE(p,t) bage[(p)*NT + (t)]
#else
#define AGE(p,t) age[t]
#endif

/* grants p's key to the oldest waiter and aborts waiters younger than the holder */
inline grant(p) {
  d_step {
    h = NT; o = NT; i = 0;
    do
    :: i < NT ->
       if :: B(p,i) == HELD -> h = i
          :: B(p,i) == WAITS && (o == NT || AGE(p,i) < AGE(p,o)) -> o = i
          :: else fi; i++
    :: else -> break
    od;
    if :: h == NT && o < NT -> EV("EV granted t=%d p=%d\n", o, p) B(p,o) = HELD; h = o :: else fi;
#if !defined(BUG_P12_WAITS_FOR_ANY) && !defined(BUG_P12_NOT_CHECKED_AGAIN)
    i = 0;
    do
    :: i < NT ->
       if :: h < NT && B(p,i) == WAITS && AGE(p,h) < AGE(p,i) -> EV("EV dies t=%d p=%d\n", i, p) B(p,i) = DIED :: else fi; i++
    :: else -> break
    od;
#endif
    h = 0; o = 0; i = 0
  }
}

inline ask(p,t) {
  EV("EV asks t=%d p=%d age=%d\n", t, p, age[t])
  B(p,t) = WAITS;
#ifdef TAKEOVER
  AGE(p,t) = age[t];
#endif
#ifdef BUG_P12_WOUNDS
  /* the older one takes the lock away from a younger one */
  i = 0;
  do
  :: i < NT -> if :: B(p,i) == HELD && AGE(p,t) < AGE(p,i) -> EV("EV wounded t=%d p=%d\n", i, p) B(p,i) = DIED :: else fi; i++
  :: else -> break
  od;
  i = 0;
#endif
#ifdef BUG_P12_NOT_CHECKED_AGAIN
  /* wait-die is checked only on arrival */
  i = 0;
  do
  :: i < NT -> if :: B(p,i) == HELD && AGE(p,i) < AGE(p,t) -> EV("EV dies t=%d p=%d\n", t, p) B(p,t) = DIED :: else fi; i++
  :: else -> break
  od;
  i = 0;
#endif
  grant(p)
}

/* t becomes the youngest */
inline renew(t) {
  i = 0;
  do
  :: i < NT -> if :: age[i] > age[t] -> age[i]-- :: else fi; i++
  :: else -> break
  od;
  i = 0; age[t] = NT - 1
}

/* A newer attempt's Prepare cancels a waiting one of an older attempt. Otherwise the transaction has two
 * ages and can deadlock. */
#if defined(TAKEOVER) && !defined(BUG_P12_OLD_PREPARE_WAITS_ON)
#define OLDWAITS(p,t) (B(p,t) == WAITS && AGE(p,t) != age[t])
#else
#define OLDWAITS(p,t) false
#endif
#define BRANCH(p) \
  :: atomic { !leaving && (B(p,t) == OUT || OLDWAITS(p,t)) -> ask(p,t) } \
  :: atomic { !leaving && B(p,t) == HELD && !(votes[t] & (1 << p)) -> votes[t] = votes[t] | (1 << p) } \
  :: atomic { leaving && B(p,t) != OUT -> \
       if :: votes[t] == 3 -> EV("EV commit t=%d p=%d\n", t, p) assert(B(p,t) == HELD) :: else -> EV("EV rollback t=%d p=%d\n", t, p) fi; \
       B(p,t) = OUT; grant(p) }

proctype Txn(byte t) {
  byte h, o, i; bool leaving = false;
  do
  BRANCH(0)
  BRANCH(1)
  :: atomic { !leaving && votes[t] == 3 -> EV("EV decide t=%d outcome=commit\n", t) leaving = true; if :: t == 0 -> wants = false :: else fi }
  :: atomic { !leaving && votes[t] != 3 && (B(0,t) == DIED || B(1,t) == DIED) -> EV("EV decide t=%d outcome=abort\n", t) leaving = true }
#ifdef TAKEOVER
  :: atomic { !leaving && takes < MAXTAKE ->
       EV("EV takeover t=%d\n", t)
       takes++; newest++; age[t] = newest;
     }
#endif
  :: atomic { leaving && B(0,t) == OUT && B(1,t) == OUT ->
       leaving = false;
       if
       :: votes[t] == 3 ->
          votes[t] = 0;
#ifdef LIVE
          renew(t); if :: t == 0 -> wants = true :: else fi
#else
          break
#endif
       :: else -> votes[t] = 0;                     /* retry with the same age */
#ifdef BUG_P12_AGE_NOT_INHERITED
          renew(t)
#endif
       fi }
  od
}

inline crash(p) {
  EV("EV crash p=%d\n", p)
  i = 0;
  do
  :: i < NT -> if :: B(p,i) == WAITS -> B(p,i) = OUT :: else fi; i++
  :: else -> break
  od;
  i = 0
}
active proctype Crash() {
  byte i;
end:
  do
  :: atomic { crashes < MAXCRASH -> crashes++; if :: crash(0) :: crash(1) fi }
#ifdef REACH
  /* after a crash, each waits for a younger one */
  :: atomic { crashes == MAXCRASH && B(0,0) == WAITS && B(0,1) == HELD && B(1,1) == WAITS && B(1,2) == HELD -> assert(false) }
#endif
  /* L1 */
  :: atomic { (B(0,0) == WAITS && B(0,1) == HELD && AGE(0,1) < AGE(0,0)) || (B(1,1) == WAITS && B(1,0) == HELD && AGE(1,0) < AGE(1,1)) ->
#if defined(BUG_P12_WAITS_FOR_ANY) || defined(BUG_P12_NOT_CHECKED_AGAIN)
       false
#else
       assert(false)
#endif
     }
  od
}

init { byte t; atomic {
  do
  :: t < NT -> age[t] = t; run Txn(t); t++
  :: else -> break
  od } }

ltl commits { [] (wants -> <> !wants) }
