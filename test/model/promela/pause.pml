/* Pause: one snapshot and one restore point over two databases (S2 to S4, S6 and S7 of docs/design/pause.md).
 *
 * One transaction has a branch in each database. The leader proposes its COMMIT, which is logged later and applied in
 * each database at another time. The pause may reach its limit at any step. The leader may be deposed without knowing
 * it, and its successor has no pause. The caller takes a snapshot of each database, and stamps both. A recovery may stop
 * wherever the stamp is, and the old cluster may then meet the recovered databases.
 *
 * Safety: if Resume has succeeded, the snapshots have both branches or none, and so have the recovered databases.
 *
 * Not modelled: time (S1, S5); operators' commits and failovers during the pause; the steps of a return (S8). */
#ifdef TRACE
#define EV(...) printf(__VA_ARGS__);
#else
#define EV(...)
#endif
mtype = { absent, prepared, committed,   /* a branch */
          none, proposed, logged };      /* the decision */

/* the databases, and their recovered copies */
mtype branch[2] = absent, recovered[2] = absent;
bool stamp[2], stopped[2];

/* the cluster */
mtype decision = none;
bool holding, deposed;

/* the caller */
bool seen[2], confirmed;

#define BOTH(state) (branch[0] == state && branch[1] == state)

inline checkRecovery() {
  assert(!(confirmed && stopped[0] && stopped[1]) || (recovered[0] == committed) == (recovered[1] == committed))
}

active [2] proctype Database() {
end:
  do
  :: atomic { branch[_pid] == absent -> EV("EV prepare db=%d\n", _pid) branch[_pid] = prepared }
  :: atomic { branch[_pid] == prepared && decision == logged -> EV("EV commit db=%d\n", _pid) branch[_pid] = committed }
  :: atomic { stamp[_pid] && !stopped[_pid] -> EV("EV stop db=%d at=%e\n", _pid, branch[_pid])
       stopped[_pid] = true; recovered[_pid] = branch[_pid]; checkRecovery() }
#ifdef BUG_S7_STAMPED_SERVER_CHECKED
  /* The check commits what is prepared (F4). It asks only about the database in which it runs. */
  :: atomic { confirmed && stopped[0] && stopped[1] && recovered[1 - _pid] == absent && recovered[_pid] == prepared && decision == logged ->
       EV("EV check db=%d\n", _pid) recovered[_pid] = committed; checkRecovery() }
#endif
  od
}

active proctype Cluster() {
end:
  do
#ifdef BUG_S2_COMMITS_GO_ON
  :: atomic { decision == none && BOTH(prepared) -> EV("EV propose\n") decision = proposed }
#else
  :: atomic { decision == none && BOTH(prepared) && (!holding || deposed) -> EV("EV propose\n") decision = proposed }
#endif
  :: atomic { decision == proposed -> EV("EV log\n") decision = logged }
  :: atomic { holding -> EV("EV expire\n") holding = false }
  :: atomic { !deposed -> EV("EV depose\n") deposed = true }
  od
}

inline resume() {
  atomic {
#if defined(BUG_S4_NO_QUORUM)
    confirmed = holding;
#elif defined(BUG_S4_LIMIT_IGNORED)
    confirmed = !deposed;
#else
    confirmed = holding && !deposed;
#endif
    EV("EV resume confirmed=%d\n", confirmed) holding = false;
    assert(!confirmed || seen[0] == seen[1]);
    checkRecovery();
#ifdef REACH
    assert(!(confirmed && seen[0] && stopped[0] && stopped[1]))
#endif
  }
}

active proctype Caller() {
  atomic { EV("EV hold\n") holding = true }

  /* A deposed leader does not know what its successor has logged. */
end:
#if defined(BUG_S3_NO_DRAIN)
  skip;
#elif defined(BUG_S3_PROPOSAL_MISSED)
  decision != logged || BOTH(committed) || deposed;
#else
  decision == none || BOTH(committed) || deposed;
#endif

  atomic { seen[0] = branch[0] == committed; EV("EV snapshot db=0 has=%d\n", seen[0]) }
  atomic { seen[1] = branch[1] == committed; EV("EV snapshot db=1 has=%d\n", seen[1]) }
  stamp[0] = true; stamp[1] = true;
#ifdef BUG_S6_CLEARED_AFTER_RESUME
  resume(); stamp[0] = false; stamp[1] = false
#else
  stamp[0] = false; stamp[1] = false; resume()
#endif
}
