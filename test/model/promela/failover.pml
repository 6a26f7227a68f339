/* Failover: how the cluster finds out whether a new server of a database lacks a commit.
 *
 * Verifies F1, F2, F4, F5 and F6 for one database. Each transaction has one branch in it. A copy of any server may be
 * taken at any moment, so it has a prefix of that server's log. The leader may start an epoch for any server: for the
 * same one after a restart, or for another, while the former primary stays up. That allows more than F3 does.
 *
 * Each statement of a check is a step of its own, and a new leader may start the check again. A raise, its reply, a
 * Commit, a receipt, a vote, a permission to delete and an answer to an inquiry may arrive at any later moment, which
 * covers those of a deposed leader. A transaction may stay unfinished for any time, as if it were stuck at another
 * participant. The retention may end at any moment. The log's index counts only Finish entries.
 *
 * Safety:
 *   no silent loss   the admitted server has each commit, or an accepted loss names it, or an operator has accepted
 *                    "cannot tell" after its record was dropped. The same holds for each server up to its watermark.
 *                    An accepted loss stays listed even if a later server has the commit
 *   no false alarm   a check reports only commits that the server lacked, and that should have left evidence
 *   consent          an admission accepts no more than the operator has seen
 *   no needless stop a restart, or the time that passes, yields neither "cannot tell" nor a loss to accept;
 *                    the admitted server takes the leader's raises, and its row keeps the current epoch
 *   atomicity        no prepared branch of a commit is rolled back, unless it was given up
 *
 * Not modelled: the choice of the instance (F3); restores of the cluster (F7); copies that are no prefix of a log; the
 * order in which a server makes its writes durable; the limit of the list. The journal is evidence like a marker.
 *
 * Bounds: TXNS transactions, SERVERS servers, EPOCHS epochs, RAISES raises under way at a time.
 * Switches, each of which adds to the model:
 *   -DSUBMITTED  the leader has the branches prepared, and they vote. Otherwise applications prepare them
 *   -DPAYLOAD    a transaction with a receipt also waits for the vote of another participant
 *   -DEXEMPT     a branch may vote READ_ONLY, be rolled back by hand, or be given up
 *   -DORPHANS    agents ask about prepared branches, and the leader presumes aborts
 *   -DREPLAY     server 1 may still apply the log of server 0 while it is checked
 *   -DREWIND     the data may go back under a running server, to before the logged watermark
 *   -DAUTOACCEPT the setting accept-lost-commits */
#ifdef TRACE
#define EV(...) printf(__VA_ARGS__);
#else
#define EV(...)
#endif
#ifndef TXNS
#define TXNS 1
#endif
#ifndef SERVERS
#define SERVERS 2
#endif
#ifndef EPOCHS
#define EPOCHS 3
#endif
#ifndef RAISES
#define RAISES 1
#endif

/* Sets of transactions and of epochs are bit masks. */
#define BIT(i) (1 << (i))
#define IN(set, i) (((set) & BIT(i)) != 0)
#define SUBSET(a, b) (((a) & ~(b)) == 0)

/* the servers */
typedef Server {
  byte prepared, committed, evidence;   /* sets of transactions */
  byte watermark, rowEpoch = 1          /* the participant's row */
}
Server db[SERVERS];
byte servers = 1;                       /* how many exist */
byte serverOf[EPOCHS + 1];              /* the instance of an epoch is this server, */
byte ended;                             /* until its restart puts the epoch into this set */
bool replaying;

#define RUNS(e) (!IN(ended, e))
#define ROW_NAMES(s) (serverOf[db[s].rowEpoch] == s && RUNS(db[s].rowEpoch))
#define HAS(s) (db[s].prepared | db[s].committed)
#define CURRENT serverOf[epoch]

/* the cluster's state */
mtype = { none, preparing, aborted, committing, finished, dropped };
mtype record[TXNS] = none;
byte finish[TXNS], index;
byte readOnly, heuristic, givenUp;      /* branches that rightly have no evidence, */
byte acknowledged;                      /* and those whose loss an operator has acknowledged */
byte epoch = 1, admissions = BIT(1);
byte logged, highestDropped;            /* the logged watermark; the highest Finish of a dropped commit */
byte lost, accepted;                    /* the list: losses that wait for an operator, and accepted ones */
bool cannotTell, waiting;               /* waiting: a check of this epoch has not admitted the instance */
byte consent;                           /* the epoch that an operator has accepted */
byte presumeFrom;                       /* no presumed abort applies to branches of earlier epochs */

#define ADMITTED IN(admissions, epoch)

/* the leader's memory, and the network */
byte branchEpoch[TXNS];                 /* that of the receipt, or of the Prepare and its vote */
byte voted, acked, hazard;
byte permitted, permission[TXNS];       /* the evidence may be deleted; the watermark that the permission names */

/* ghost variables */
byte commits;                           /* the transactions with the decision COMMIT */
byte excused;                           /* an operator knows that they may be missing */
byte byHand;                            /* an administrator has rolled them back */
byte seenLost;                          /* what the operator has seen of the current server */
bool seenCannotTell;
bool sure = true;                       /* the current server has had a complete check or a logged raise, */
bool passed = true;                     /* or an admission, and no other server has had an epoch since */
bool written = true;                    /* a raise of this epoch is logged */
byte rewoundIn, raising;                /* the epoch in which the data went back; how many raises are under way */

#define DUE (commits & ~(accepted | excused | readOnly | byHand | givenUp))

/* Scratch variables. They are zero between steps. */
byte i, set;

/* Sets `set` to the transactions i that fulfil a condition. */
#define SELECT(condition) d_step { for (i : 0 .. TXNS - 1) { if :: condition -> set = set | BIT(i) :: else fi }; i = 0 }

inline copy(from, to) {
  db[to].prepared = db[from].prepared; db[to].committed = db[from].committed; db[to].evidence = db[from].evidence;
  db[to].watermark = db[from].watermark; db[to].rowEpoch = db[from].rowEpoch
}

/* A server that has a write of its own applies no other log. */
inline writes(s) { replaying = replaying && s != 1 }

inline commit(s, t) {
  writes(s);
  db[s].prepared = db[s].prepared & ~BIT(t);
  db[s].committed = db[s].committed | BIT(t);
  db[s].evidence = db[s].evidence | BIT(t)
}

inline noSilentLoss() { assert(!ADMITTED || rewoundIn == epoch || SUBSET(DUE, HAS(CURRENT))) }

inline decide(t, valid) {
  if
  :: valid -> EV("EV decide t=%d outcome=commit\n", t) record[t] = committing; commits = commits | BIT(t); noSilentLoss()
  :: else -> EV("EV decide t=%d outcome=conflict\n", t) record[t] = aborted
  fi
}

/* Whether the receipt or the vote of t is of the admitted epoch. */
#define FRESH(t) (branchEpoch[t] == epoch && ADMITTED)

#ifdef BUG_F2_COPY_PREPARES
#define MAY_PREPARE(s) (s < servers)
#else
#define MAY_PREPARE(s) ROW_NAMES(s)
#endif

/* Whether an agent with the fence of epoch e may use a connection to server s. */
#define FENCED(e, s) (serverOf[e] == s && RUNS(e))

#ifdef BUG_F2_VOTE_FROM_ANY_SERVER
#define MAY_VOTE(t, s) (s < servers)
#else
#define MAY_VOTE(t, s) FENCED(branchEpoch[t], s)
#endif

#ifdef BUG_F1_DELETE_UNCHECKED
#define MAY_DELETE(t, s) true
#else
#define MAY_DELETE(t, s) (db[s].watermark >= permission[t])
#endif

/* What happens to transaction t on server s. */
active [TXNS * SERVERS] proctype Branch() {
  byte t = _pid % TXNS, s = _pid / TXNS % SERVERS;
end:
  do
  :: atomic {
       if
#ifdef SUBMITTED
       :: record[t] == preparing && !IN(voted, t) && MAY_VOTE(t, s) ->
#else
       :: record[t] == none && !IN(voted, t) && MAY_PREPARE(s) -> branchEpoch[t] = db[s].rowEpoch;
#endif
          voted = voted | BIT(t);
          if
          :: EV("EV prepare t=%d server=%d epoch=%d\n", t, s, branchEpoch[t]) writes(s); db[s].prepared = db[s].prepared | BIT(t)
#ifdef EXEMPT
          :: EV("EV vote t=%d readonly=1\n", t) readOnly = readOnly | BIT(t)
#endif
          fi

       /* The caller, an agent that has asked, a late Commit or the check of a deposed leader commits the branch. */
       :: IN(commits & db[s].prepared, t) -> EV("EV commit t=%d server=%d\n", t, s) commit(s, t)

       /* The agent may ask about a marker that it has read on any server, and delete it on any other. */
       :: IN(permitted & db[s].evidence, t) && MAY_DELETE(t, s) ->
          EV("EV delete t=%d server=%d\n", t, s) writes(s); db[s].evidence = db[s].evidence & ~BIT(t);
#ifdef REACH_STUCK
          assert(record[1 - t] != committing || !IN(acked, 1 - t))
#endif

#ifdef EXEMPT
       :: IN(db[s].prepared, t) && !IN(byHand, t) && record[t] == committing ->
          EV("EV rollback t=%d server=%d by=administrator\n", t, s)
          writes(s); db[s].prepared = db[s].prepared & ~BIT(t); byHand = byHand | BIT(t)
#endif
       fi }
  od
}

/* The agent handles a Commit with the fence of epoch e. The leader may get the reply in any later epoch. */
#ifdef BUG_F2_COMMIT_BEFORE_ADMISSION
#define SENT(e) (e <= epoch)
#else
#define SENT(e) IN(admissions, e)
#endif
#ifdef BUG_F2_ACK_FROM_ANY_SERVER
#define CONNECTED (servers - 1)
#else
#define CONNECTED serverOf[e]
#endif

active [TXNS * EPOCHS] proctype Confirm() {
  byte t = _pid % TXNS, e = _pid / TXNS % EPOCHS + 1;
end:
  do
  :: atomic { record[t] == committing && !IN(acked, t) && e >= branchEpoch[t] && SENT(e) && RUNS(e) && !IN(db[CONNECTED].prepared, t) ->
       acked = acked | BIT(t);
       if :: !IN(db[CONNECTED].evidence | readOnly, t) -> hazard = hazard | BIT(t) :: else fi;
       /* A Commit that meets data which went back reports the loss as a hazard, and not on the list. */
       if :: rewoundIn == e -> excused = excused | (hazard & BIT(t)) :: else fi;
       EV("EV ack t=%d server=%d epoch=%d hazard=%d\n", t, CONNECTED, e, IN(hazard, t)) }
  od
}

#if defined(BUG_F1_DELETE_UNFINISHED)
#define MAY_PERMIT(t) (IN(acked, t) && finish[t] <= logged)
#elif defined(BUG_F1_DELETE_ABOVE_WATERMARK)
#define MAY_PERMIT(t) (finish[t] != 0)
#else
#define MAY_PERMIT(t) (finish[t] != 0 && finish[t] <= logged)
#endif

#ifdef BUG_F1_DROP_ABOVE_WATERMARK
#define MAY_DROP(t) true
#else
#define MAY_DROP(t) (finish[t] <= logged)
#endif

/* What the cluster does with transaction t. */
active [TXNS] proctype Transaction() {
  byte t = _pid % TXNS;
end:
  do
  :: atomic {
       if
#ifdef SUBMITTED
       :: record[t] == none && ADMITTED -> EV("EV begin t=%d epoch=%d\n", t, epoch) record[t] = preparing; branchEpoch[t] = epoch
#elif defined(PAYLOAD)
       :: record[t] == none && IN(voted, t) && FRESH(t) -> EV("EV begin t=%d\n", t) record[t] = preparing
#elif defined(BUG_F2_OLD_RECEIPT)
       :: record[t] == none && IN(voted, t) -> decide(t, ADMITTED)
#else
       :: record[t] == none && IN(voted, t) -> decide(t, FRESH(t))
#endif
       :: record[t] == preparing && IN(voted, t) ->
#if defined(BUG_F2_OLD_VOTE) || defined(BUG_F2_RECEIPT_CHECKED_ONCE)
          decide(t, ADMITTED)
#else
          decide(t, FRESH(t))
#endif

#ifdef EXEMPT
       :: record[t] == committing && !IN(acked, t) -> EV("EV giveup t=%d\n", t) givenUp = givenUp | BIT(t); acked = acked | BIT(t)
#endif
       :: record[t] == committing && IN(acked, t) ->
          index++; finish[t] = index; record[t] = finished; heuristic = heuristic | (hazard & BIT(t));
          EV("EV finish t=%d index=%d\n", t, index)

       :: !IN(permitted, t) && MAY_PERMIT(t) ->
          EV("EV permit t=%d watermark=%d\n", t, logged) permitted = permitted | BIT(t); permission[t] = logged

       :: record[t] == finished && MAY_DROP(t) ->
          EV("EV drop t=%d\n", t) record[t] = dropped;
#ifndef BUG_F1_DROP_LEAVES_NO_TRACE
          if :: finish[t] > highestDropped -> highestDropped = finish[t] :: else fi
#endif

       :: IN(accepted, t) -> EV("EV acknowledge t=%d\n", t) accepted = accepted & ~BIT(t); excused = excused | BIT(t);
#ifndef BUG_F6_ACKNOWLEDGED_CHECKED_AGAIN
          acknowledged = acknowledged | BIT(t)
#endif
       fi }
  od
}

/* The leader logs an epoch for the instance that runs on server s. */
inline newEpoch(s) {
  if :: s != CURRENT -> sure = false; passed = false; seenLost = 0; seenCannotTell = false :: else fi;
  epoch++; serverOf[epoch] = s; waiting = false; written = false;
  EV("EV epoch number=%d server=%d\n", epoch, s)
}

active proctype Servers() {
  byte s;
end:
  do
  :: atomic { servers < SERVERS ->
       select(s : 0 .. servers - 1);
       EV("EV copy from=%d to=%d\n", s, servers) copy(s, servers);
#ifdef REPLAY
       replaying = replaying || servers == 1;
#endif
       servers++; s = 0 }
  :: atomic { replaying -> EV("EV replay from=0 to=1\n") copy(0, 1) }

  :: atomic { epoch < EPOCHS ->
       select(s : 0 .. servers - 1);
       if
       :: s == CURRENT ->
          EV("EV restart server=%d\n", s)
          for (i : 1 .. epoch) { if :: serverOf[i] == s -> ended = ended | BIT(i) :: else fi }; i = 0
       :: else
       fi;
       newEpoch(s); s = 0 }

#ifdef REWIND
  /* A snapshot of the machine's memory is restored. A raise that is under way at that moment can hide it. */
  :: atomic { rewoundIn == 0 && epoch == 1 && servers > 1 && db[1].watermark < logged && raising == 0 ->
       EV("EV rewind server=0\n") copy(1, 0); rewoundIn = epoch; sure = false; passed = false }
#endif

  :: atomic { waiting && consent != epoch ->
       EV("EV accept epoch=%d\n", epoch) consent = epoch; seenLost = lost; seenCannotTell = cannotTell }
  od
}

/* Whether the leader sends a raise. The first one of an epoch is the admission's write. */
#if defined(BUG_F1_RAISE_UNADMITTED)
#define MAY_RAISE true
#elif defined(BUG_F5_WRITE_BEFORE_ADMISSION)
#define MAY_RAISE (ADMITTED || consent == epoch)
#else
#define MAY_RAISE ADMITTED
#endif

#ifdef BUG_F5_OLDER_EPOCH_WRITTEN
#define ROW_TAKES(e, s) true
#else
#define ROW_TAKES(e, s) (db[s].rowEpoch <= e)
#endif

inline logWatermark() {
  EV("EV log watermark=%d epoch=%d\n", to, e)
  if :: to > logged -> logged = to :: else fi;
  if :: e == epoch -> written = true; sure = rewoundIn != e :: else fi
}

active [RAISES] proctype Raise() {
  byte e, to, least, s;
end:
  do
  :: atomic { MAY_RAISE && (!written || logged < index) ->
       e = epoch; to = index; least = logged; EV("EV raise epoch=%d to=%d\n", e, to)
#ifdef REWIND
       raising++;
#endif
#ifdef BUG_F1_LOGGED_BEFORE_WRITE
       logWatermark()
#endif
     }
#ifdef BUG_F1_INDEX_READ_LATER
     atomic { to = index; EV("EV raise epoch=%d to=%d\n", e, to) }
#endif

     /* The write, in one transaction of the database. */
     atomic {
#ifdef REWIND
       raising--;
#endif
#ifdef BUG_F1_RAISE_ANYWHERE
       select(s : 0 .. servers - 1);
#else
       s = serverOf[e];
#endif
#ifndef BUG_F1_RAISE_OVER_GAP
       if
       :: RUNS(e) && db[s].watermark < least ->
          EV("EV refuse server=%d watermark=%d\n", s, db[s].watermark) assert(e != epoch || rewoundIn == e); e = 0
       :: else
       fi;
#endif
       if
       :: e != 0 && RUNS(e) && ROW_TAKES(e, s) ->
          writes(s); db[s].rowEpoch = e;
#ifdef BUG_F1_LATE_RAISE_LOWERS
          db[s].watermark = to;
#else
          if :: to > db[s].watermark -> db[s].watermark = to :: else fi;
#endif
          EV("EV write server=%d epoch=%d watermark=%d\n", s, e, db[s].watermark)
          SELECT(finish[i] != 0 && finish[i] <= db[s].watermark);
          assert(SUBSET(set & DUE, db[s].committed)); set = 0;
          assert(!written || rewoundIn == epoch || db[CURRENT].rowEpoch == epoch)
       :: else -> e = 0; to = 0; s = 0; least = 0; goto end
       fi;
       s = 0; least = 0 }

     /* The leader logs the watermark, unless the reply is lost. */
     atomic {
       if
#ifdef BUG_F1_OLD_WATERMARK_LOGGED
       :: logWatermark()
#else
       :: e == epoch -> logWatermark()
#endif
       :: true
       fi;
       e = 0; to = 0 }
  od
}

/* The commits that a check looks for. */
#if defined(BUG_F4_SKIPS_FINISHED)
#define IN_RANGE(t) (record[t] == committing)
#elif defined(BUG_F4_SKIPS_UNFINISHED)
#define IN_RANGE(t) (record[t] == finished && finish[t] > watermark)
#elif defined(BUG_F4_LOOKS_BELOW_WATERMARK)
#define IN_RANGE(t) (record[t] == committing || record[t] == finished)
#elif defined(BUG_F4_FROM_LOGGED_WATERMARK)
#define IN_RANGE(t) (record[t] == committing || record[t] == finished && finish[t] > logged)
#else
#define IN_RANGE(t) (record[t] == committing || record[t] == finished && finish[t] > watermark)
#endif

/* The branches that it does not look for, and those that it commits if they are prepared, but never reports. */
#if defined(BUG_F4_REPORTS_READ_ONLY)
#define SKIPPED 0
#elif defined(BUG_F4_SKIPS_HEURISTIC)
#define SKIPPED (readOnly | heuristic)
#else
#define SKIPPED readOnly
#endif

#if defined(BUG_F4_REPORTS_HEURISTIC)
#define KNOWN (accepted | acknowledged | givenUp)
#elif defined(BUG_F4_REPORTS_GIVEN_UP)
#define KNOWN (accepted | acknowledged | heuristic)
#elif defined(BUG_F6_ACCEPTED_LOSS_BLOCKS)
#define KNOWN (acknowledged | heuristic | givenUp)
#else
#define KNOWN (accepted | acknowledged | heuristic | givenUp)
#endif

#ifdef BUG_F6_CONSENT_OF_OTHER_EPOCH
#define CONSENTED (consent != 0)
#else
#define CONSENTED (consent == epoch)
#endif

#if defined(BUG_F6_SETTING_COVERS_CANNOT_TELL)
#define BY_SETTING true
#elif defined(AUTOACCEPT)
#define BY_SETTING (!cannotTell)
#else
#define BY_SETTING false
#endif

#if defined(BUG_F5_ADMITS_INCOMPLETE)
#define CLEAN (lost == 0)
#elif defined(BUG_F5_ADMITS_LOSS)
#define CLEAN (!cannotTell)
#else
#define CLEAN (lost == 0 && !cannotTell)
#endif

#ifdef BUG_F4_WATERMARK_READ_ONCE
#define WATERMARK_UNCHANGED true
#else
#define WATERMARK_UNCHANGED (db[serverOf[e]].watermark == watermark)
#endif

#ifdef BUG_F4_RESULT_OF_OTHER_EPOCH
#define RESULT_COUNTS true
#else
#define RESULT_COUNTS (e == epoch)
#endif

/* The state machine applies the result of a check. */
inline result() {
  cannotTell = highestDropped > watermark;
#ifndef BUG_F4_LOGGED_WATERMARK_STAYS
  if :: watermark < logged -> logged = watermark :: else fi;
#endif
#ifdef BUG_F6_FOUND_LOSS_UNLISTED
  accepted = accepted & ~(wanted & ~missing);
#endif
#ifdef BUG_F6_ONLY_FOUND_LEAVE_LIST
  lost = (lost & ~wanted | missing) & ~KNOWN;
#else
  lost = missing & ~KNOWN;
#endif
  EV("EV result epoch=%d lost=%d cannottell=%d\n", e, lost, cannotTell)

  assert((lost & (had | readOnly | heuristic | givenUp)) == 0);
  assert(!(sure && cannotTell));
  assert(!passed || SUBSET(lost, byHand));
  sure = !cannotTell;

  if
  :: CLEAN || CONSENTED || BY_SETTING ->
     EV("EV admit epoch=%d\n", epoch)
     assert(!cannotTell || CONSENTED && seenCannotTell);
     assert(SUBSET(lost, seenLost | byHand) || BY_SETTING);
#ifdef REACH_UNATTENDED
     assert(!(CLEAN && CURRENT == 1 && wanted != 0 && db[1].watermark < db[0].watermark));
#endif
#ifdef REACH_FAILBACK
     assert(!(CLEAN && CURRENT == 0 && (accepted & db[0].committed) != 0));
#endif
#ifdef REACH_COPY_OF_ACCEPTED
     assert(!(CLEAN && CURRENT == 2 && (accepted & missing) != 0 && db[2].rowEpoch < db[1].rowEpoch));
#endif
     if
     :: cannotTell -> SELECT(record[i] == dropped); excused = excused | set; set = 0;
#ifndef BUG_F6_PRESUMES_AFTER_INCOMPLETE
        presumeFrom = epoch
#endif
     :: else ->
#ifdef BUG_F6_COMPLETE_CHECK_ENDS_DOUBT
        presumeFrom = 0
#endif
     fi;
     admissions = admissions | BIT(epoch); accepted = accepted | lost; passed = true; writes(CURRENT);
     lost = 0; cannotTell = false; waiting = false; consent = 0; seenLost = 0; seenCannotTell = false;
     noSilentLoss()
  :: else -> waiting = true
  fi
}

inline commitIfPrepared() {
  if
  :: IN(db[serverOf[e]].prepared, t) ->
     EV("EV commit t=%d server=%d by=check\n", t, serverOf[e]) missing = missing & ~BIT(t);
#ifndef BUG_F4_LEAVES_PREPARED
     commit(serverOf[e], t)
#endif
  :: else -> EV("EV look t=%d prepared=0\n", t)
  fi
}

inline lookForEvidence() {
  EV("EV look t=%d evidence=%d\n", t, IN(db[serverOf[e]].evidence, t))
  missing = missing & ~(db[serverOf[e]].evidence & BIT(t))
}

inline forget() { e = 0; watermark = 0; wanted = 0; missing = 0; t = 0; had = 0 }

active proctype Check() {
  byte e, watermark, wanted, missing, t;
  byte had;                             /* a ghost: what the server had at the start */
end:
  do
  :: atomic { !ADMITTED ->
       e = epoch; watermark = db[CURRENT].watermark; had = HAS(CURRENT);
       EV("EV check epoch=%d watermark=%d\n", e, watermark) }
     atomic {
       SELECT(IN_RANGE(i)); wanted = set & ~SKIPPED; set = 0; missing = wanted;
       EV("EV list commits=%d\n", wanted) }

     do
     :: atomic { t < TXNS && !IN(wanted, t) -> t++ }
     :: atomic { t < TXNS && IN(wanted, t) && RUNS(e) ->
#ifdef BUG_F4_EVIDENCE_READ_FIRST
          lookForEvidence() }
        atomic { commitIfPrepared(); t++ }
#else
          commitIfPrepared() }
        atomic { lookForEvidence(); t++ }
#endif

     :: atomic { t == TXNS && WATERMARK_UNCHANGED -> t++ }
     :: atomic { t > TXNS && !ADMITTED && RESULT_COUNTS -> had = had & ~byHand; result(); forget(); break }

     /* The leader changes, or the check fails. */
     :: atomic { EV("EV abandon epoch=%d\n", e) forget(); break }
     od
  od
}

#ifdef ORPHANS
#if defined(BUG_F2_PRESUMES_FOR_FORMER_PRIMARY)
#define MAY_PRESUME(e) ADMITTED
#elif defined(BUG_F2_PRESUMES_BEFORE_ADMISSION)
#define MAY_PRESUME(e) (e == epoch)
#else
#define MAY_PRESUME(e) (e == epoch && ADMITTED)
#endif

/* An agent sees a prepared branch with the fence of epoch e, asks, and rolls it back if the leader presumes an abort. */
active proctype Orphans() {
  byte t, e, s;
end:
  do
  :: atomic {
       select(t : 0 .. TXNS - 1); select(e : 1 .. epoch);
       if :: RUNS(e) && IN(db[serverOf[e]].prepared, t) -> EV("EV ask t=%d epoch=%d\n", t, e) :: else -> t = 0; e = 0; goto end fi }
     atomic {
       if
       :: (record[t] == none || record[t] == dropped) && branchEpoch[t] >= presumeFrom && MAY_PRESUME(e) ->
          EV("EV presume t=%d\n", t) if :: record[t] == none -> record[t] = aborted :: else fi
       :: else -> t = 0; e = 0; goto end
       fi }
     atomic {
#ifdef BUG_F2_ANSWER_ON_ANY_SERVER
       s = CURRENT;
#else
       s = serverOf[e];
#endif
       if
       :: RUNS(e) && IN(db[s].prepared, t) ->
          EV("EV rollback t=%d server=%d\n", t, s) writes(s); db[s].prepared = db[s].prepared & ~BIT(t);
#ifdef REPLAY
          /* A branch that the server has applied only after the last check is an accepted loss, or heuristic. */
          assert(!IN(commits & ~(givenUp | heuristic | accepted | acknowledged), t));
#else
          assert(!IN(commits & ~givenUp, t));
#endif
#ifdef REACH_ORPHAN
          assert(s != 1)
#endif
       :: else
       fi;
       t = 0; e = 0; s = 0 }
  od
}
#endif
