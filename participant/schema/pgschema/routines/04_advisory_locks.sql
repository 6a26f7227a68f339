-- The application's advisory locks. It releases a session lock when it believes that its work has committed. In a branch
-- that is too early: the next holder would not see the work. So the library takes each such lock a second time, and
-- turns that into a transaction lock just before the prepare. PostgreSQL counts how often a session has taken a lock.
-- It calls these routines only if the text of a statement names an advisory lock. Setup and doctor name the code that takes others.
--
-- A lock is named MODE:KEY or MODE:KEY1:KEY2, and lists are separated by spaces. pg_locks does not tell the session's locks
-- from the transaction's, so these routines treat both alike.

-- Returns the advisory locks of this session, without those of begin_branch and the exempt ones: see exempt_locks.
-- PostgreSQL lists the locks of all sessions for this, so it is slow on a busy server.
CREATE OR REPLACE FUNCTION concordat.advisory_locks(exempt text DEFAULT '')
RETURNS text[] SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	own_key CONSTANT text := concordat.lock_key(split_part(current_setting('concordat.branch', true), ' ', 1));
BEGIN
	RETURN ARRAY(
		SELECT mode || ':' || key
		FROM pg_locks, LATERAL (
			SELECT CASE objsubid WHEN 1 THEN (classid::bigint << 32 | objid::bigint)::text ELSE concat(classid::integer, ':', objid::integer) END
		) AS k (key)
		WHERE locktype = 'advisory' AND pid = pg_backend_pid()
			AND key IS DISTINCT FROM own_key AND NOT (objsubid = 2 AND classid::integer IN (
				concordat.timeout_lock(), concordat.drain_lock(), concordat.run_lock(), concordat.wait_lock(), concordat.participant_lock()))
			AND mode || ':' || key <> ALL (string_to_array(exempt, ' '))
	);
END
$$;

-- Calls the variant of pg_advisory_lock or pg_advisory_xact_lock that fits a lock's name. The session has that lock
-- already, so this never waits.
CREATE OR REPLACE PROCEDURE concordat.change_lock(action text, name text)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	shared CONSTANT boolean := split_part(name, ':', 1) = 'ShareLock';
	key1 CONSTANT bigint := split_part(name, ':', 2);
	key2 CONSTANT integer := nullif(split_part(name, ':', 3), '');
BEGIN
	CASE action
	WHEN 'lock' THEN
		PERFORM CASE WHEN key2 IS NULL
			THEN CASE WHEN shared THEN pg_advisory_lock_shared(key1) ELSE pg_advisory_lock(key1) END
			ELSE CASE WHEN shared THEN pg_advisory_lock_shared(key1::integer, key2) ELSE pg_advisory_lock(key1::integer, key2) END
		END;
	WHEN 'xact_lock' THEN
		PERFORM CASE WHEN key2 IS NULL
			THEN CASE WHEN shared THEN pg_advisory_xact_lock_shared(key1) ELSE pg_advisory_xact_lock(key1) END
			ELSE CASE WHEN shared THEN pg_advisory_xact_lock_shared(key1::integer, key2) ELSE pg_advisory_xact_lock(key1::integer, key2) END
		END;
	END CASE;
END
$$;

-- Releases a session lock once, and returns whether the session had it. If not, PostgreSQL logs a warning. That is kept
-- from the client; only a superuser could keep it from the server's log.
CREATE OR REPLACE FUNCTION concordat.unlock(name text)
RETURNS boolean SET search_path = pg_catalog, pg_temp SET client_min_messages = error LANGUAGE plpgsql AS $$
DECLARE
	shared CONSTANT boolean := split_part(name, ':', 1) = 'ShareLock';
	key1 CONSTANT bigint := split_part(name, ':', 2);
	key2 CONSTANT integer := nullif(split_part(name, ':', 3), '');
BEGIN
	RETURN CASE WHEN key2 IS NULL
		THEN CASE WHEN shared THEN pg_advisory_unlock_shared(key1) ELSE pg_advisory_unlock(key1) END
		ELSE CASE WHEN shared THEN pg_advisory_unlock_shared(key1::integer, key2) ELSE pg_advisory_unlock(key1::integer, key2) END
	END;
END
$$;

-- Makes the session's advisory locks outlast the application's release. It returns the list of all that are kept, which
-- is the argument of the next call. The library remembers that list, because a rollback would undo a setting.
CREATE OR REPLACE FUNCTION concordat.keep_locks(kept text, exempt text DEFAULT '')
RETURNS text SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	earlier CONSTANT text[] := string_to_array(kept, ' ');
	held CONSTANT text[] := concordat.advisory_locks(exempt);
	name text;
BEGIN
	IF NOT held @> earlier THEN
		RAISE 'concordat: a session lock has ended before the global commit, because a rollback followed pg_advisory_unlock_all or one unlock too many. Release each lock by its key, once for each time that you took it [session-lock]'
			USING ERRCODE = 'YC004';
	END IF;

	IF held <> '{}' AND current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
		RAISE 'concordat: a session lock protects nothing at the isolation level %, because the snapshot of this request is older than the lock. Use READ COMMITTED, or lock the rows that you read (SELECT ... FOR UPDATE). If the caller has asked for SERIALIZABLE, remove the lock [session-lock]',
			upper(current_setting('transaction_isolation')) USING ERRCODE = 'YC004';
	END IF;

	-- The session lock survives a rollback to a savepoint, and the transaction lock survives pg_advisory_unlock_all.
	FOREACH name IN ARRAY held LOOP
		IF name <> ALL (earlier) THEN
			CALL concordat.change_lock('lock', name);
		END IF;
		CALL concordat.change_lock('xact_lock', name);
	END LOOP;
	RETURN array_to_string(held, ' ');
END
$$;

-- Leaves the kept locks to the transaction, when no rollback to a savepoint can follow. It fails if the application has
-- not released one. PREPARE TRANSACTION would refuse that too, but it ends the transaction, and a pooler then gives the
-- session to another client, with the lock.
CREATE OR REPLACE PROCEDURE concordat.transfer_locks(kept text, exempt text DEFAULT '')
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	held CONSTANT text := concordat.keep_locks(kept, exempt);
	name text;
	still_held boolean := false;
BEGIN
	FOREACH name IN ARRAY string_to_array(held, ' ') LOOP
		PERFORM concordat.unlock(name); -- what keep_locks has taken
		WHILE concordat.unlock(name) LOOP
			still_held := true;
		END LOOP;
	END LOOP;
	IF still_held THEN
		RAISE 'concordat: a session lock (pg_advisory_lock) was still held when the request ended, and would have stayed in the pool. Release it before the request ends. In a function or trigger, use pg_advisory_xact_lock. Keep a lock that must outlast requests on a connection outside the pool [session-lock]'
			USING ERRCODE = 'YC004';
	END IF;
END
$$;

-- A caller may lend the branch a connection on which it holds locks around the whole distributed transaction. Called
-- before the branch's first statement that names an advisory lock, this returns them. The other routines leave them alone.
CREATE OR REPLACE FUNCTION concordat.exempt_locks()
RETURNS text SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN array_to_string(concordat.advisory_locks(), ' ');
END
$$;

-- After the rollback of a branch on such a connection, releases all other locks of the session.
CREATE OR REPLACE PROCEDURE concordat.release_locks(exempt text)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	name text;
BEGIN
	LOOP -- a lock may have been taken several times
		name := (concordat.advisory_locks(exempt))[1];
		EXIT WHEN name IS NULL;
		PERFORM concordat.unlock(name);
	END LOOP;
END
$$;
