/* Splits: when a marker contradicts the log, and what becomes of that evidence.
 *
 * Verifies the table of A8 for one branch, which its run's Submit may or may not list. An administrator may commit it
 * by hand at any time. A record is reduced to its outcome and then forgotten. Any late branch of the run, even of a
 * committed one, may cause a presumed refusal. The cluster may lose its record, and a restore of the database may bring
 * the marker back.
 *
 * The only assumption about time: a marker is no longer young when a record or refusal of its run expires.
 *
 * Safety: no split is recorded for a branch that a logged COMMIT lists; the marker of a branch that has no such COMMIT
 * is deleted only after an acknowledgement, or when the state no longer shows the contradiction; the marker of a
 * recorded split stays.
 *
 * Not modelled: unfinished records and the steps of the agent (markers.pml); other runs of the id; the limit of
 * recorded splits. */
#ifdef TRACE
#define EV(...) printf(__VA_ARGS__);
#else
#define EV(...)
#endif
mtype = { none, listed, unlisted, aborted, onlyCommit, onlyAbort,   /* the record of the run */
          presumed, proven };                                       /* its refusal */

/* the database */
bool committed, marker, young = true;

/* the replicated state */
mtype record = none, refusal = none;
bool restored, split, acknowledged;

/* ghost variables */
bool ended;      /* the run was decided or refused, so it can no longer begin (A6) */
bool rightful;   /* a logged COMMIT lists the branch */

/* The state may have dropped or lost a COMMIT of the run. */
#if defined(BUG_A8_SPLIT_DESPITE_EXPIRY)
#define UNSURE (record == onlyCommit || restored)
#elif defined(BUG_A8_SPLIT_DESPITE_OUTCOME)
#define UNSURE (!young || restored)
#elif defined(BUG_A8_SPLIT_DESPITE_RESTORE)
#define UNSURE (!young || record == onlyCommit)
#else
#define UNSURE (!young || record == onlyCommit || restored)
#endif

#define CERTAIN (record == unlisted || record == aborted || refusal == proven)

inline recordSplit() { EV("EV split\n") split = true; assert(!rightful) }

inline deleteMarker() {
  EV("EV delete\n") marker = false;
  assert(!split);
  assert(rightful || acknowledged || !CERTAIN && (!young || record == onlyCommit || restored));
#ifdef REACH
  assert(!acknowledged)
#endif
}

active proctype World() {
end:
  do
  :: atomic { !committed -> EV("EV commit rightful=%d\n", rightful) committed = true; marker = true }
  :: atomic { !ended -> ended = true;
       if :: record = listed; rightful = true :: record = unlisted :: record = aborted :: refusal = proven fi;
       EV("EV decide record=%e refusal=%e\n", record, refusal) }
  :: atomic { refusal == none && (record == none || record == onlyCommit || record == onlyAbort) ->
       EV("EV refuse\n") ended = true; refusal = presumed }
  :: atomic { record == listed || record == unlisted -> EV("EV reduce\n") record = onlyCommit }
  :: atomic { record == aborted -> EV("EV reduce\n") record = onlyAbort }
  :: atomic { young -> EV("EV age\n") young = false }
  :: atomic { !young && (record == onlyCommit || record == onlyAbort) -> EV("EV forget what=outcome\n") record = none }
  :: atomic { !young && refusal != none -> EV("EV forget what=refusal\n") refusal = none }
  :: atomic { !restored -> EV("EV restore what=cluster\n") restored = true; ended = true; record = none; refusal = none }
  :: atomic { committed && !marker -> EV("EV restore what=database\n") marker = true }
  :: atomic { split -> EV("EV acknowledge\n") split = false; acknowledged = true }
  od
}

/* The leader judges the marker. */
active proctype Sweep() {
end:
  do
  :: atomic { marker ->
       if
#ifndef BUG_A8_EVIDENCE_EXPIRES
       :: split
#endif
       :: acknowledged || record == listed -> deleteMarker()
       :: else ->
          if
          :: CERTAIN -> recordSplit()
          :: !CERTAIN && UNSURE -> deleteMarker()
          :: !CERTAIN && !UNSURE && (refusal == presumed || record != none) -> recordSplit()
          :: else
#ifdef BUG_A8_DELETED_BEFORE_DECISION
             -> deleteMarker()
#endif
          fi
       fi }
  od
}
