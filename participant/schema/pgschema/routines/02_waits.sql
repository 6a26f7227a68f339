-- How a branch's waits end. docs/design/deadlocks.md has the rules.
--
-- A lock timeout is an ordinary error, which EXCEPTION WHEN OTHERS catches. Stored code that would have waited without
-- Concordat could then skip a write, and no error would reach the library. A branch therefore normally has no lock
-- timeout. The agent ends a wait by terminating the session, and reads what it must know from the branch's advisory locks.
--
-- The argument waits of begin_branch is one of these:
--
--   long      The run will not be retried.
--   limited   The run may be retried, so the agent ends any wait that outlasts the run's lock wait.
--   short     The same after a recent deadlock. The branch also has a lock timeout, which the library checks.
--   checked   The branch has such a lock timeout, and the agent must not terminate its session. So does NULL.

-- The first halves of the keys of those locks: "conr", "conw" and "conp" in ASCII. The second halves are the start of
-- the run's lock_key, a wait tag, and the start of the lock_key of the participant, if the application has named one.
CREATE OR REPLACE FUNCTION concordat.run_lock()
RETURNS integer IMMUTABLE LANGUAGE sql AS 'SELECT 1668247154';

CREATE OR REPLACE FUNCTION concordat.wait_lock()
RETURNS integer IMMUTABLE LANGUAGE sql AS 'SELECT 1668247159';

CREATE OR REPLACE FUNCTION concordat.participant_lock()
RETURNS integer IMMUTABLE LANGUAGE sql AS 'SELECT 1668247152';

-- Gives a branch a lock timeout, unless the application has chosen a shorter one, and notes the application's.
CREATE OR REPLACE PROCEDURE concordat.set_lock_timeout(milliseconds integer)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	PERFORM set_config('concordat.own_lock_timeout', current_setting('lock_timeout'), true);
	PERFORM concordat.shorten_timeout('lock_timeout', greatest(milliseconds, 1));
END
$$;

-- Returns the lock timeout for deferred triggers. No library can time their waits, so it is never that of set_lock_timeout.
CREATE OR REPLACE FUNCTION concordat.lock_timeout_of_triggers()
RETURNS text LANGUAGE sql AS $$
	SELECT CASE WHEN pg_catalog.current_setting('concordat.own_lock_timeout', true) OPERATOR(pg_catalog.<>) ''
		THEN pg_catalog.current_setting('concordat.own_lock_timeout') ELSE pg_catalog.current_setting('lock_timeout')
	END
$$;

-- Refuses a branch during a drain. The library may wait for one that began less than 3 s ago and will reopen the database.
-- Such a drain also holds a lock whose key is "conb" in ASCII and its start, in tenths of a second. The library may try
-- again too if the drain has ended in the meantime, so one query looks for both locks.
CREATE OR REPLACE PROCEDURE concordat.refuse_during_drain(may_wait boolean)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	tenths CONSTANT bigint := floor(10 * date_part('epoch', clock_timestamp()));
	ends_soon CONSTANT boolean := may_wait AND (
		SELECT bool_or(classid = 1668247138 AND (tenths - objid::bigint) & 2147483647 < 30)
			OR bool_or(classid = concordat.drain_lock() AND objid = 0 AND mode = 'ExclusiveLock') IS NOT TRUE
		FROM pg_locks
		WHERE locktype = 'advisory' AND objsubid = 2 AND database = (SELECT datid FROM pg_stat_get_activity(pg_backend_pid())));
BEGIN
	RAISE 'concordat: the database is being drained for maintenance, and takes no new branches for a few seconds. Run the transaction again [database-interrupted]'
		USING ERRCODE = CASE WHEN ends_soon THEN 'YC009' ELSE '40001' END;
END
$$;

-- Makes the library wait while the cluster has not admitted a server that has just restarted. Otherwise the branch would
-- fail at its prepare, after the application's function has run.
CREATE OR REPLACE PROCEDURE concordat.check_restart(participant text, may_wait boolean)
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '1s' LANGUAGE plpgsql AS $$
BEGIN
	IF may_wait AND NOT pg_is_in_recovery() AND EXISTS (SELECT FROM concordat.owner o
		WHERE o.participant = coalesce(check_restart.participant, o.participant)
			AND split_part(instance, '/', 1) = split_part(concordat.instance(), '/', 1) AND instance <> concordat.instance())
	THEN
		RAISE 'concordat: the cluster has not admitted this server since it has restarted. Run the transaction again. If this persists, see ''concordat alerts list'' [database-interrupted]'
			USING ERRCODE = 'YC009';
	END IF;
END
$$;
