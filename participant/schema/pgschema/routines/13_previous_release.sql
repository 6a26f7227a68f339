-- These routines serve the libraries and agents of the previous release during a rolling upgrade. Such a library breaks
-- deadlocks with its lock timeout, and the agent never terminates its sessions early.

-- Returns the lock timeout of a branch, given that of its run. The library reports a statement that has outlasted both the
-- run's lock timeout and a second, so the timeout must not be shorter than that. The random part leaves one survivor of a
-- deadlock. The other parameters only keep the signature.
CREATE OR REPLACE FUNCTION concordat.safe_lock_timeout(lock_timeout integer, timeout integer DEFAULT NULL, version integer DEFAULT 3)
RETURNS integer SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN CASE WHEN lock_timeout < 1000 THEN 1000 + floor(random() * 500) ELSE lock_timeout END;
END
$$;

CREATE OR REPLACE PROCEDURE concordat.begin_branch(run text, timeout integer, lock_timeout integer, independent boolean, participant text, version integer,
	key bigint DEFAULT NULL, caller_path text DEFAULT pg_catalog.current_setting('search_path'))
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	safe_timeout CONSTANT integer := concordat.safe_lock_timeout(lock_timeout);
	run_key CONSTANT bigint := coalesce(key, concordat.lock_key(run));
BEGIN
	CALL concordat.begin_branch(run, timeout, safe_timeout, independent, participant, version, run_key, NULL::text, NULL::bigint, caller_path);
END
$$;

-- Precedes the end of a branch in which a statement has taken a whole lock timeout.
CREATE OR REPLACE PROCEDURE concordat.check_slow_statement()
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RAISE 'concordat: a statement has outlasted the lock timeout, and an error handler could have hidden that timeout. Run the transaction again. If the statement is always this slow, upgrade the library [slow-statement]'
		USING ERRCODE = 'lock_not_available';
END
$$;

-- Makes the agent end the lock waits of submitted SQL itself.
CREATE OR REPLACE FUNCTION concordat.has_handlers() RETURNS boolean IMMUTABLE LANGUAGE sql RETURN true;
