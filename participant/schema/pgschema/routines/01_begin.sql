-- The routines that applications call, through Concordat's libraries, to take part in a distributed transaction.
-- The part of such a transaction that runs in this database is a branch:
--
--   BEGIN;
--   CALL concordat.begin_branch(...);
--   ... the application's own statements ...
--   SELECT concordat.name_branch(...);
--   CALL concordat.mark_branch(...);
--   PREPARE TRANSACTION '...';
--
-- The agent, which is Concordat's client of this database, then runs COMMIT PREPARED or ROLLBACK PREPARED, unless the
-- application that began the distributed transaction has done so. A participant is a name under which Concordat knows
-- this database. A run, named ID:RUN, is one execution of the distributed transaction. A retry is a new run.
--
-- A branch that only read ends with end_read_only_branch and COMMIT instead. The only branch of a run may end with
-- allow_one_phase_commit and COMMIT. In a serializable run, validate_branch follows the prepare. All times are milliseconds.
--
-- Cost: every branch runs begin_branch and mark_branch, so their usual path has only one query, the marker's INSERT. A
-- branch checks what its statements name, and the settings that setup has listed. It does not search for more.
-- PL/pgSQL initializes an expression anew in every transaction, including the parts that it then skips. Their
-- expressions are therefore few and small, and leave rare cases to other functions.
-- 'make bench PARTS=branch' shows what a change costs.
--
-- Privileges: applications can read the names of the participants and the tables setting and acceptance, and use the empty
-- table boundary. They have no other access to the tables of the schema concordat. The routines with SECURITY DEFINER use
-- those tables for them. Each builds no dynamic SQL, and touches no table of an application.
--
-- Names: a role that may create objects on the caller's search path could replace a function, an operator or a type by
-- its own, and so run code as the caller. Therefore a routine fixes its search path. A few cannot, because they must see
-- or change the caller's path, or because PostgreSQL should inline them. Those qualify every name, and all but two are in LANGUAGE sql.
-- TestRoutinesIgnoreTheSearchPath checks both rules. Libraries leave out each argument caller_path, whose default is
-- computed before the routine fixes its own path. The fixed path also keeps a routine's cached plans valid in an
-- application that changes its path for each tenant.
--
-- All their settings and locks end with the branch, so the routines work through a pooler in transaction mode.
-- 'concordat database setup' installs the routines, and revisions.txt freezes their signatures.

-- Whether the current value of a timeout is longer than this.
CREATE OR REPLACE FUNCTION concordat.timeout_exceeds(setting text, milliseconds integer)
RETURNS boolean SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN current_setting(setting)::interval > interval '1 ms' * milliseconds;
END
$$;

-- Lowers a timeout for this transaction, unless the application has chosen a shorter one. A setting of 0 is no limit.
-- Returns the new value, or NULL if nothing has changed.
CREATE OR REPLACE FUNCTION concordat.shorten_timeout(setting text, milliseconds integer)
RETURNS text LANGUAGE sql AS $$
	SELECT CASE WHEN pg_catalog.current_setting(setting) OPERATOR(pg_catalog.=) '0' OR concordat.timeout_exceeds(setting, milliseconds)
		THEN pg_catalog.set_config(setting, milliseconds::pg_catalog.text, true)
	END
$$;

-- The key of a run's advisory lock: the first 64 bits of its SHA-256. The agent also uses it to find a session whose run has ended.
CREATE OR REPLACE FUNCTION concordat.lock_key(run text)
RETURNS bigint LANGUAGE sql AS $$
	SELECT pg_catalog.textcat('x', pg_catalog.encode(pg_catalog.sha256(pg_catalog.textsend(run)), 'hex'))::bit(64)::bigint
$$;

-- The first halves of the keys of two more advisory locks of a branch: "cont" and "cond" in ASCII. See also 02_waits.sql.
CREATE OR REPLACE FUNCTION concordat.timeout_lock()
RETURNS integer IMMUTABLE LANGUAGE sql AS 'SELECT 1668247156';

CREATE OR REPLACE FUNCTION concordat.drain_lock()
RETURNS integer IMMUTABLE LANGUAGE sql AS 'SELECT 1668247140';

-- The query of the commit guard: see begin_branch.
CREATE OR REPLACE FUNCTION concordat.refuse_commit()
RETURNS void SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RAISE 'concordat: a COMMIT inside a distributed transaction would commit only a part of it, so this branch is rolled back. Use the transactions of your driver or framework, which become savepoints [transaction-control]'
		USING ERRCODE = 'YC003';
END
$$;

-- Names the database's participant in the report of a failure. The failed run may still have a prepared branch, so this
-- must not queue behind a statement such as VACUUM FULL, which would be waiting for that branch.
CREATE OR REPLACE FUNCTION concordat.participant_name()
RETURNS text SET search_path = pg_catalog, pg_temp SET lock_timeout = '1ms' LANGUAGE plpgsql AS $$
BEGIN
	RETURN (SELECT min(participant) FROM concordat.owner);
END
$$;

-- Fails for a library that these routines do not serve, and says which side to upgrade. schema_version is their revision.
CREATE OR REPLACE PROCEDURE concordat.check_library_version(version integer, schema_version integer)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF version > schema_version THEN
		RAISE 'concordat: the library needs revision % of the routines, and the database has %. Upgrade the database by running ''concordat database setup'' from a newer release [unsupported-server]',
			version, schema_version USING ERRCODE = 'YC002';
	ELSIF version IS NULL OR version < schema_version THEN
		RAISE 'concordat: the library was made for revision % of the routines, which the database no longer supports. Upgrade the library [unsupported-server]', version USING ERRCODE = 'YC002';
	END IF;
END
$$;

-- Fails for a timeout outside 1 to 60000 ms, unless 'concordat dev --debug' has set the database up for a longer one.
CREATE OR REPLACE PROCEDURE concordat.check_long_timeout(timeout integer)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF (timeout BETWEEN 1 AND 900000) IS NOT TRUE THEN
		RAISE 'concordat: begin_branch needs a timeout of 1 to 60000 ms; got % [internal-error]', timeout USING ERRCODE = 'invalid_parameter_value';
	ELSIF NOT EXISTS (SELECT FROM concordat.acceptance WHERE name = 'debug') THEN
		RAISE 'concordat: the timeout exceeds 60000 ms, which only a database of ''concordat dev --debug'' accepts. Unset CONCORDAT_DEBUG_TIMEOUTS in the caller and the services [debug-timeout]'
			USING ERRCODE = 'invalid_parameter_value';
	END IF;
END
$$;

-- Makes the current transaction a branch of the run ID:RUN. The participant may be NULL if the database has only one.
-- version is the revision of the routines that the library needs. key is lock_key(run): a library passes it, to save the
-- server the hash. lock_timeout is the run's lock wait. began is the start of the transaction's first run, in
-- milliseconds since 1970. 02_waits.sql explains waits.
CREATE OR REPLACE PROCEDURE concordat.begin_branch(run text, timeout integer, lock_timeout integer, independent boolean, participant text, version integer,
	key bigint, waits text, began bigint, caller_path text DEFAULT pg_catalog.current_setting('search_path'))
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	oldest_library CONSTANT integer := 5;
	unused integer; -- an assignment is much cheaper than PERFORM, which runs a query
BEGIN
	IF (version BETWEEN oldest_library AND concordat.revision()) IS NOT TRUE THEN
		CALL concordat.check_library_version(version, concordat.revision());
	END IF;
	IF (timeout BETWEEN 1 AND 60000) IS NOT TRUE THEN
		CALL concordat.check_long_timeout(timeout);
	END IF;

	-- Every branch shares this lock until it commits or rolls back. 'concordat database drain' requests it exclusively, and
	-- so waits for the earlier branches, while PostgreSQL refuses it to the later ones.
	IF NOT pg_try_advisory_xact_lock_shared(concordat.drain_lock(), 0) THEN
		CALL concordat.refuse_during_drain(waits IS NOT NULL);
	END IF;
	IF transaction_timestamp() - pg_postmaster_start_time() < interval '15 s' THEN
		CALL concordat.check_restart(participant, waits IS NOT NULL);
	END IF;

	-- A second branch of the same run would not see the writes of the first. The first still holds this lock, even when
	-- it is prepared. Branches that were declared independent of each other share it.
	IF NOT (CASE WHEN independent THEN pg_try_advisory_xact_lock_shared(key) ELSE pg_try_advisory_xact_lock(key) END) THEN
		-- Libraries read the participant's name from this message.
		RAISE 'concordat: second call to participant %: run % already has a branch in this database, whose work this call could not see. Use a hold, or declare that the calls are independent [second-call]',
			coalesce(participant, concordat.participant_name()), run USING ERRCODE = 'YC001';
	END IF;

	IF (waits IN ('long', 'limited')) IS NOT TRUE THEN
		CALL concordat.set_lock_timeout(lock_timeout);
	END IF;
	IF participant IS NOT NULL THEN
		PERFORM pg_try_advisory_xact_lock_shared(concordat.participant_lock(), (concordat.lock_key(participant) >> 32)::integer);
	END IF;

	-- num_nulls only serves to make these calls one expression.
	unused := num_nulls(
		-- "ID:RUN TIMEOUT PARTICIPANT", for the later steps. If it is missing, the application has ended the transaction.
		set_config('concordat.branch', concat(run, ' ', timeout, ' ', participant), true),
		-- These decide whose tables a statement reaches: see has_expected_role_and_path.
		set_config('concordat.expected_role', current_setting('role'), true),
		set_config('concordat.expected_path', caller_path, true),
		-- The agent reads the timeout from pg_locks, and ends a session whose branch outlives it.
		pg_try_advisory_xact_lock_shared(concordat.timeout_lock(), timeout),
		-- These show the agent whose branch it is, and when it may end a wait.
		pg_try_advisory_xact_lock_shared(concordat.run_lock(), (key >> 32)::integer),
		pg_try_advisory_xact_lock_shared(concordat.wait_lock(), ((coalesce(began, 0) >> 4 << 16) + CASE waits -- see sqldb.ParseWaitTag
			WHEN 'long' THEN (lock_timeout + 1) / 2
			WHEN 'limited' THEN 32768 + (lock_timeout + 1) / 2
			WHEN 'short' THEN 32768 + greatest(lock_timeout, 1000) / 2
			ELSE 0
		END)::bit(32)::integer),
		-- These free the locks of a stuck application even while no agent runs.
		concordat.shorten_timeout('statement_timeout', timeout),
		concordat.shorten_timeout('idle_in_transaction_session_timeout', timeout));

	-- A library assumes that the table concordat.setting is empty, and compares no settings. If that is wrong, the error
	-- tells it so, and it calls remember_settings first from then on. So no library can miss a new row.
	-- lists_settings is a constant, which the first migration creates and setup replaces.
	IF concordat.lists_settings() THEN
		IF coalesce(current_setting('concordat.expected_settings', true), '') = '' THEN
			RAISE 'concordat: this database has settings to compare, so concordat.remember_settings must precede begin_branch. A library does that by itself after this error, once for each pool'
				USING ERRCODE = 'YC006';
		ELSIF current_setting('concordat.expected_settings')::jsonb ?| '{lock_timeout, statement_timeout, idle_in_transaction_session_timeout}' THEN
			CALL concordat.keep_settings(NULL, caller_path); -- these changes are not the application's
		END IF;
	END IF;

	-- The commit guard. COMMIT runs the query of a held cursor, and this one fails. So the application cannot commit the
	-- branch by accident. The routines that end a branch close the cursor.
	EXECUTE 'DECLARE concordat_commit_guard NO SCROLL CURSOR WITH HOLD FOR SELECT concordat.refuse_commit()';
END
$$;

-- Allows COMMIT in a branch that has not written. ROLLBACK would undo the application's changes to the session's
-- settings, such as the reset of a tenant's schema before the connection returns to its pool.
CREATE OR REPLACE PROCEDURE concordat.end_read_only_branch()
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	guard refcursor := 'concordat_commit_guard';
BEGIN
	IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
		PERFORM concordat.refuse_commit();
	END IF;
	CLOSE guard;
END
$$;
