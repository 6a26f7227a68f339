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
-- or change the caller's path, or because PostgreSQL should inline them. Those qualify every name, and all but one are in LANGUAGE sql.
-- TestRoutinesIgnoreTheSearchPath checks both rules. Libraries leave out each argument caller_path, whose default is
-- computed before the routine fixes its own path. The fixed path also keeps a routine's cached plans valid in an
-- application that changes its path for each tenant.
--
-- All their settings and locks end with the branch, so the routines work through a pooler in transaction mode.
-- 'concordat database setup' installs the routines. Later versions keep the signatures of those that begin, end and
-- look up a branch. Those for settings, deferred triggers and advisory locks are unstable.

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

-- The first halves of the keys of a branch's two other advisory locks: "cont" and "cond" in ASCII.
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

-- Fails unless this schema serves a library that was made for another version.
CREATE OR REPLACE PROCEDURE concordat.check_library_version(version integer, schema_version integer)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	oldest_library CONSTANT integer := 1;
BEGIN
	IF version > schema_version THEN
		RAISE 'concordat: the library needs schema version %, and the database has %. Upgrade the database by running ''concordat database setup'' from a newer release [unsupported-server]',
			version, schema_version USING ERRCODE = 'YC002';
	ELSIF version IS NULL OR version < oldest_library THEN
		RAISE 'concordat: the library was made for schema version %, which the database no longer supports. Upgrade the library [unsupported-server]', version USING ERRCODE = 'YC002';
	ELSIF version < 4 THEN -- such a library does not announce every change of a setting, so its triggers cannot wait
		PERFORM set_config('concordat.runs_triggers_early', 'on', true);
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
-- version is that of the schema for which the library was made. key is lock_key(run): a library passes it, to save the
-- server the hash.
CREATE OR REPLACE PROCEDURE concordat.begin_branch(run text, timeout integer, lock_timeout integer, independent boolean, participant text, version integer,
	key bigint DEFAULT NULL, caller_path text DEFAULT pg_catalog.current_setting('search_path'))
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	schema_version CONSTANT integer := 5;
	unused integer; -- an assignment is much cheaper than PERFORM, which runs a query
BEGIN
	IF version IS DISTINCT FROM schema_version THEN
		CALL concordat.check_library_version(version, schema_version);
	END IF;
	IF (timeout BETWEEN 1 AND 60000) IS NOT TRUE THEN
		CALL concordat.check_long_timeout(timeout);
	END IF;

	-- Every branch shares this lock until it commits or rolls back. 'concordat database drain' requests it exclusively, and
	-- so waits for the earlier branches, while PostgreSQL refuses it to the later ones.
	IF NOT pg_try_advisory_xact_lock_shared(concordat.drain_lock(), 0) THEN
		RAISE 'concordat: the database is being drained for maintenance, and takes no new branches for a few seconds. Run the transaction again [database-interrupted]'
			USING ERRCODE = 'serialization_failure';
	END IF;

	-- A second branch of the same run would not see the writes of the first. The first still holds this lock, even when
	-- it is prepared. Branches that were declared independent of each other share it.
	IF key IS NULL THEN
		key := concordat.lock_key(run);
	END IF;
	IF NOT (CASE WHEN independent THEN pg_try_advisory_xact_lock_shared(key) ELSE pg_try_advisory_xact_lock(key) END) THEN
		RAISE 'concordat: second call to participant %: run % already has a branch in this database, whose work this call could not see. Use a hold, or declare that the calls are independent [second-call]',
			coalesce(participant, concordat.participant_name()), run USING ERRCODE = 'YC001';
	END IF;

	IF concordat.has_handlers() THEN
		lock_timeout := concordat.safe_lock_timeout(lock_timeout, timeout, version);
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
		-- These free the locks of a stuck application even while no agent runs.
		concordat.shorten_timeout('lock_timeout', greatest(lock_timeout, 1)),
		concordat.shorten_timeout('statement_timeout', timeout),
		concordat.shorten_timeout('idle_in_transaction_session_timeout', timeout));

	-- A library assumes that the table concordat.setting is empty, and compares no settings. If that is wrong, the error
	-- tells it so, and it calls remember_settings first from then on. So no library can miss a new row.
	-- lists_settings is a constant, which the first migration creates and setup replaces.
	IF concordat.lists_settings() THEN
		IF coalesce(current_setting('concordat.expected_settings', true), '') = '' THEN
			RAISE 'concordat: this database has settings to compare, so CALL concordat.remember_settings() must precede begin_branch. A library does that by itself after this error, once for each pool'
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

-- A lock timeout is an ordinary error, which EXCEPTION WHEN OTHERS catches. Stored code that would have waited without
-- Concordat could then skip a write, and no error would reach the library. The routines below prevent that in a database
-- for which has_handlers() is true.

-- Returns the lock timeout of a branch, given that of its run. In such a database, a library since version 3 reports a statement
-- that has outlasted both the run's lock timeout and a second, so the timeout must not be shorter than that. The random part
-- leaves one survivor of a deadlock. An older library reports nothing, so its statements wait until the branch's timeout.
CREATE OR REPLACE FUNCTION concordat.safe_lock_timeout(lock_timeout integer, timeout integer DEFAULT NULL, version integer DEFAULT 3)
RETURNS integer SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN CASE
		WHEN NOT concordat.has_handlers() THEN lock_timeout
		WHEN version < 3 THEN timeout
		WHEN lock_timeout < 1000 THEN 1000 + floor(random() * 500)
		ELSE lock_timeout
	END;
END
$$;

-- Precedes the end of a branch in which a statement has taken a whole lock timeout.
CREATE OR REPLACE PROCEDURE concordat.check_slow_statement()
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF concordat.has_handlers() THEN
		RAISE 'concordat: a statement has outlasted the lock timeout, and an error handler in this database could have hidden that timeout. Run the transaction again. If the statement is always this slow, correct the handlers that ''concordat database check'' names [slow-statement]'
			USING ERRCODE = 'lock_not_available';
	END IF;
END
$$;

-- Returns the lock timeout for deferred triggers, whose waits no library can time. Beside handlers, they wait until the
-- branch's statement timeout, which OTHERS does not catch.
CREATE OR REPLACE FUNCTION concordat.lock_timeout_of_triggers()
RETURNS text LANGUAGE sql AS $$
	SELECT CASE WHEN concordat.has_handlers() THEN '0' ELSE pg_catalog.current_setting('lock_timeout') END
$$;

-- Keeps a query from writing in the current savepoint, which the library will roll back. A handler could hide the error
-- of a read-only savepoint, so beside handlers this only notes how many savepoints have written, for check_no_writes.
CREATE OR REPLACE PROCEDURE concordat.forbid_writes()
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF concordat.has_handlers() THEN
		PERFORM set_config('concordat.writers', count(*)::text, true) FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid';
	ELSE
		PERFORM set_config('transaction_read_only', 'on', true);
	END IF;
END
$$;

-- Follows that query, if it has succeeded.
CREATE OR REPLACE PROCEDURE concordat.check_no_writes()
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	writers CONSTANT integer := nullif(current_setting('concordat.writers', true), '');
BEGIN
	IF writers IS NOT NULL THEN
		IF concordat.has_foreign_writes() OR (SELECT count(*) > writers FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid') THEN
			RAISE 'concordat: local transactions overlap: one is still open with uncommitted writes, and a query in another also writes. Run them one after the other, or combine them [transactions-overlap]'
				USING ERRCODE = 'YC007';
		END IF;
	END IF;
END
$$;

-- Sets the result of has_handlers. Only the schema's owner can do that. Every session then plans begin_branch again.
CREATE OR REPLACE PROCEDURE concordat.set_has_handlers(answer boolean)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	LOCK TABLE concordat.setting IN SHARE ROW EXCLUSIVE MODE; -- keeps out a setup or an agent that does the same, but no branch
	IF pg_get_function_sqlbody('concordat.has_handlers()'::regprocedure) = 'RETURN ' || answer THEN
		RETURN;
	ELSIF answer THEN
		CREATE OR REPLACE FUNCTION concordat.has_handlers() RETURNS boolean IMMUTABLE LANGUAGE sql RETURN true;
	ELSE
		CREATE OR REPLACE FUNCTION concordat.has_handlers() RETURNS boolean IMMUTABLE LANGUAGE sql RETURN false;
	END IF;
END
$$;

-- Names this instance of the database as SYSTEM.DATABASE.SCHEMA/START. A standby or a restarted server has another
-- START. A restored dump differs in the first part, even on the same server. No cached plan survives any of those, so the
-- function is declared IMMUTABLE: a session then reads the control file once, and not in every branch.
-- It avoids pg_database: a prepared branch would keep its lock on that catalog, which every login to the server reads.
CREATE OR REPLACE FUNCTION concordat.instance()
RETURNS text IMMUTABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp LANGUAGE sql AS $$
	SELECT concat_ws('.', (pg_control_system()).system_identifier, (SELECT datid FROM pg_stat_get_activity(pg_backend_pid())), 'concordat'::regnamespace::oid)
		|| '/' || to_char(pg_postmaster_start_time() AT TIME ZONE 'UTC', 'YYYYMMDD"T"HH24MISS.US')
$$;

-- A 48-bit hash of this instance's name, which fits in a sequence.
CREATE OR REPLACE FUNCTION concordat.instance_key()
RETURNS bigint IMMUTABLE SET search_path = pg_catalog, pg_temp LANGUAGE sql AS $$
	SELECT concordat.lock_key(concordat.instance()) & x'ffffffffffff'::bigint
$$;

-- Whether a drain or a removal has closed this instance. The function behind the view pg_sequences saves a table scan.
CREATE OR REPLACE FUNCTION concordat.is_closed()
RETURNS boolean LANGUAGE sql AS $$
	SELECT (pg_catalog.pg_sequence_last_value('concordat.closed_instance') OPERATOR(pg_catalog.=) concordat.instance_key()) IS TRUE
$$;

-- The privilege that SET ROLE needs. Since PostgreSQL 16, a member of a role may lack it.
CREATE OR REPLACE FUNCTION concordat.set_role_privilege()
RETURNS text IMMUTABLE SET search_path = pg_catalog, pg_temp LANGUAGE sql AS $$
	SELECT CASE WHEN current_setting('server_version_num')::integer < 160000 THEN 'MEMBER' ELSE 'SET' END
$$;

-- Adds roles to app_users, and removes those that no longer exist. Only the schema's owner can do that.
-- The name public stands for every role. 'concordat dev' adds it, and any other setup removes it again.
CREATE OR REPLACE PROCEDURE concordat.add_app_users(added name[])
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	wanted CONSTANT name[] := ARRAY(
		SELECT unnest(added) UNION SELECT rolname FROM pg_roles WHERE rolname = ANY (concordat.app_users()) ORDER BY 1);
BEGIN
	-- Replacing the function makes every session plan mark_branch again.
	IF wanted <> concordat.app_users() THEN
		EXECUTE format('CREATE OR REPLACE FUNCTION concordat.app_users() RETURNS name[] IMMUTABLE LANGUAGE sql RETURN %L::name[]', wanted);
	END IF;
END
$$;

-- Whether the sessions of this user may write markers in this database. A rotating user is a member of its permanent
-- role. A member of the agent's role could write to the table anyway.
CREATE OR REPLACE FUNCTION concordat.is_application(login name, agent name)
RETURNS boolean STABLE SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	admitted name;
BEGIN
	FOREACH admitted IN ARRAY concordat.app_users() || agent LOOP
		IF admitted = 'public' OR pg_has_role(login, to_regrole(quote_ident(admitted)), 'MEMBER') THEN
			RETURN true;
		END IF;
	END LOOP;
	RETURN false;
END
$$;

-- Quotes a word of a command that an error advises, as shell.Quote does in Go.
CREATE OR REPLACE FUNCTION concordat.quote_for_shell(word text)
RETURNS text IMMUTABLE SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF word COLLATE "C" ~ '^[A-Za-z0-9_./:,@-]+$' THEN
		RETURN word;
	END IF;
	RETURN '''' || replace(word, '''', E'''\\''''') || '''';
END
$$;

-- Returns the participant of the current branch, or fails with the reason why the branch must not be prepared.
-- Only the agent changes that row, in READ COMMITTED, so reading it causes no serialization failure.
CREATE OR REPLACE FUNCTION concordat.check_branch()
RETURNS concordat.owner SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	state CONSTANT text := nullif(current_setting('concordat.branch', true), '');
	wanted CONSTANT text := nullif(split_part(state, ' ', 3), '');
	-- The role that will own the prepared transaction. Under SECURITY DEFINER, current_user is another one.
	preparer CONSTANT name := coalesce(nullif(current_setting('role'), 'none')::name, session_user);
	chosen concordat.owner;
	matches integer := 0;
BEGIN
	IF state IS NULL THEN
		RAISE 'concordat: this transaction is not a branch: the application has sent COMMIT, ROLLBACK or RESET ALL after concordat.begin_branch. Use savepoints instead [transaction-control]'
			USING ERRCODE = 'YC003';
	END IF;

	IF pg_is_in_recovery() THEN
		RAISE 'concordat: a read replica cannot prepare a branch. Use the primary for locks, and in a request with an afterCommit callback [server-not-admitted]'
			USING ERRCODE = 'YC002';
	END IF;

	FOR chosen IN SELECT * FROM concordat.owner WHERE participant = coalesce(wanted, participant) LOOP
		matches := matches + 1;
	END LOOP;
	IF matches <> 1 THEN
		RAISE 'concordat: database % has no %. Its participants are: %. Name one of them in the application, or start the agent if there is none. Remove an unused one with the statement WITH p AS (DELETE FROM concordat.participant WHERE name OPERATOR(pg_catalog.=) ''NAME'') DELETE FROM concordat.owner WHERE participant OPERATOR(pg_catalog.=) ''NAME'' [no-agent]',
			current_database(), coalesce('participant ' || wanted, 'single participant'),
			coalesce((SELECT string_agg(participant, ', ' ORDER BY participant) FROM concordat.owner), 'none') USING ERRCODE = 'YC002';
	END IF;

	IF concordat.is_closed() THEN
		RAISE 'concordat: participant % takes no new branches on this server, which ''concordat database remove'' or ''concordat database drain --keep-closed'' has closed. If another server has replaced it, connect to that one. Otherwise ''concordat database setup'' reopens it [server-not-admitted]',
			chosen.participant USING ERRCODE = 'YC002';
	END IF;

	-- Whoever can write a marker can make a branch that has rolled back look committed.
	IF NOT concordat.is_application(session_user, chosen.agent_role) THEN
		RAISE 'concordat: the user % is not an application of database %. Repeat ''concordat database setup'' with --agent-user % --app-user %. If the application''s user rotates, see docs/operate/databases.md#rotating-users instead [not-set-up]',
			session_user, current_database(), concordat.quote_for_shell(chosen.agent_role), concordat.quote_for_shell(session_user) USING ERRCODE = 'YC002';
	END IF;

	-- Only the role that has prepared a transaction can finish it. Otherwise it would hold its locks for ever.
	IF NOT pg_has_role(chosen.agent_role, preparer, concordat.set_role_privilege()) THEN
		RAISE 'concordat: the agent of participant % could not settle a branch of this role. If the application''s user rotates, each new one needs ALTER ROLE ... SET role and a grant: see docs/operate/databases.md#rotating-users. Otherwise repeat ''concordat database setup'' with --app-user % or, as an administrator, run: GRANT % TO % [not-set-up]',
			chosen.participant, concordat.quote_for_shell(preparer), quote_ident(preparer), quote_ident(chosen.agent_role) USING ERRCODE = 'YC002';
	END IF;

	-- The owner is the part of a branch's name by which the agent recognizes it.
	IF chosen.owner IS NULL THEN
		RAISE 'concordat: the cluster has not admitted participant % yet. Check that its agent runs and is registered; ''concordat doctor'' says what is missing [no-agent]',
			chosen.participant USING ERRCODE = 'YC002';
	END IF;

	-- Another instance may lack transactions that have committed in other databases. The cluster checks that by itself
	-- within seconds, so a retry can help. But it does not switch to a logical copy without an operator.
	IF split_part(chosen.instance, '/', 1) <> split_part(concordat.instance(), '/', 1) THEN
		RAISE 'concordat: this is a copy of the database of participant %. Connect to the original. If the copy replaces it, point the agents to the copy, and see ''concordat alerts list'' [server-not-admitted]',
			chosen.participant USING ERRCODE = 'YC002';
	ELSIF chosen.instance <> concordat.instance() THEN
		RAISE 'concordat: the cluster has not admitted this server of participant % since it has restarted or failed over. Run the transaction again. If this persists, the server is a copy or has lost commits: see ''concordat alerts list'' [database-interrupted]',
			chosen.participant USING ERRCODE = 'serialization_failure';
	END IF;

	RETURN chosen;
END
$$;

-- The error for a setting without a declared scope that has changed although no statement's text explains it.
CREATE OR REPLACE PROCEDURE concordat.refuse_undeclared_change(setting text)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RAISE 'concordat: a function, trigger or computed statement has changed the setting %, and PostgreSQL does not report how long the change lasts. Declare its scope: repeat ''concordat database setup'' with --setting %=transaction if the change acts like SET LOCAL, or with --setting %=session if it acts like SET [setting-changed]',
		setting, concordat.quote_for_shell(setting), concordat.quote_for_shell(setting) USING ERRCODE = 'YC005';
END
$$;

-- Whether role and search_path have the values that the library expects. If not, the branch's later statements may have
-- written to another tenant's tables. It is also false if the application has ended the transaction.
CREATE OR REPLACE FUNCTION concordat.has_expected_role_and_path(caller_path text)
RETURNS boolean LANGUAGE sql AS $$
	SELECT (pg_catalog.current_setting('role') OPERATOR(pg_catalog.=) pg_catalog.current_setting('concordat.expected_role', true)
		AND caller_path OPERATOR(pg_catalog.=) pg_catalog.current_setting('concordat.expected_path', true)) IS TRUE
$$;

-- Explains which of the two has changed. Outside a branch, it leaves the error to check_branch.
CREATE OR REPLACE PROCEDURE concordat.check_role_and_path(caller_path text)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	expected CONSTANT jsonb := concordat.expected_values();
BEGIN
	IF expected ->> 'role' <> current_setting('role') THEN
		CALL concordat.refuse_undeclared_change('role');
	ELSIF expected ->> 'search_path' <> caller_path THEN
		CALL concordat.refuse_undeclared_change('search_path');
	END IF;
END
$$;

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
			AND key IS DISTINCT FROM own_key AND (classid::integer, objsubid) NOT IN ((concordat.timeout_lock(), 2), (concordat.drain_lock(), 2))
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

-- Whether this transaction may have changed or locked rows of a foreign table. PostgreSQL assigns no transaction id for
-- such a change, although COMMIT would commit it on the remote server. The routine therefore looks for a table lock that
-- is stronger than ACCESS SHARE.
-- Reading pg_locks takes longer with every lock on the server, so the routine first asks whether any foreign table
-- could be written. Those of file_fdw cannot, and neither can those of a wrapper without a handler.
CREATE OR REPLACE FUNCTION concordat.has_foreign_writes()
RETURNS boolean SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF NOT EXISTS (SELECT FROM pg_foreign_table) THEN -- the usual case, which this query answers faster than the next
		RETURN false;
	END IF;
	IF NOT EXISTS (SELECT FROM pg_foreign_table
		JOIN pg_foreign_server s ON s.oid = ftserver
		JOIN pg_foreign_data_wrapper w ON w.oid = srvfdw
		WHERE fdwname <> 'file_fdw' AND fdwhandler <> 0)
	THEN
		RETURN false;
	END IF;
	RETURN EXISTS (SELECT FROM pg_locks JOIN pg_foreign_table ON ftrelid = relation
		WHERE pid = pg_backend_pid() AND mode <> 'AccessShareLock');
END
$$;

-- Returns the receipt PARTICIPANT=ID:RUN:OWNER:TIMEOUT:NONCE, whose second half is the name for PREPARE TRANSACTION.
-- Returns NULL if the branch only read, unless it is watched, which means that the application will ask for its outcome,
-- or has an advisory lock, which must last until the global commit.
-- The routine looks for advisory locks only if may_lock is true: a statement's text has named one, or has looked like a write.
-- A branch that wrote only to a foreign table gets a receipt too, so that postgres_fdw can refuse its prepare.
CREATE OR REPLACE FUNCTION concordat.name_branch(watched boolean, may_lock boolean DEFAULT true)
RETURNS text SECURITY DEFINER SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	state CONSTANT text := current_setting('concordat.branch', true);
	run text;
	timeout text;
	chosen concordat.owner;
	elapsed integer;
BEGIN
	IF state <> '' AND pg_current_xact_id_if_assigned() IS NULL AND watched IS NOT TRUE THEN
		IF (NOT may_lock OR concordat.advisory_locks() = '{}') AND NOT concordat.has_foreign_writes() THEN
			RETURN NULL;
		END IF;
	END IF;

	chosen := concordat.check_branch();
	run := split_part(state, ' ', 1);
	timeout := split_part(state, ' ', 2);

	-- The agent would not recognize a malformed name, and so would never finish the branch.
	IF state !~ '^[.]*[A-Za-z0-9_-][A-Za-z0-9._-]*:[A-Za-z0-9]+ [0-9]+ '
		OR length(split_part(run, ':', 1)) > 48
		OR length(split_part(run, ':', 2)) NOT BETWEEN 8 AND 15
	THEN
		RAISE 'concordat: begin_branch needs ID:RUN, with 1 to 48 of [A-Za-z0-9._-] and 8 to 15 of [A-Za-z0-9], and a timeout of 1 to 60000 ms; got % [internal-error]',
			quote_literal(left(state, 90)) USING ERRCODE = 'invalid_parameter_value';
	ELSIF timeout::integer > 60000 THEN
		CALL concordat.check_long_timeout(timeout::integer);
	END IF;

	-- The agent counts the timeout from the prepare, so the name carries only what is left of it.
	elapsed := greatest(0, 1000 * date_part('epoch', statement_timestamp() - transaction_timestamp()));
	RETURN format('%s=%s:%s:%s:%s', chosen.participant, run, chosen.owner, greatest(1, timeout::integer - elapsed), right(gen_random_uuid()::text, 12));
END
$$;

-- Makes the branch's prepare or commit survive a crash and, if replication is synchronous, a failover.
-- Returns the new value, or NULL if nothing has changed.
CREATE OR REPLACE FUNCTION concordat.require_synchronous_commit()
RETURNS text LANGUAGE sql AS $$
	SELECT CASE WHEN pg_catalog.current_setting('synchronous_commit') OPERATOR(pg_catalog.=) ANY ('{off, local}')
		THEN pg_catalog.set_config('synchronous_commit', 'on', true)
	END
$$;

-- How long to keep the marker of a watched branch. branch_outcome relies on it until watched_until. This server's clock
-- may be ahead of the application's, so the marker is also kept for a minute after the timeout in its receipt.
-- It is STABLE, because a volatile function would add a subquery to the plan of the marker's INSERT.
CREATE OR REPLACE FUNCTION concordat.end_of_watch(receipt text, watched_until bigint)
RETURNS timestamptz STABLE SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN greatest(to_timestamp(watched_until / 1000.0),
		statement_timestamp() + split_part(receipt, ':', 4)::integer * interval '1 ms' + interval '1 minute');
END
$$;

-- Writes the marker: a row that commits with the branch, and so tells afterwards whether the branch has committed.
-- The agent deletes a marker soon after the commit, but not while it is watched. watched_until is the time until which
-- the application will ask for the outcome, in milliseconds since 1970, or 0.
-- The INSERT may wait while another session extends the table. That is not a conflict between transactions, so the
-- branch's own lock timeout, which may be very short, does not apply.
CREATE OR REPLACE PROCEDURE concordat.mark_branch(receipt text, watched_until bigint, caller_path text DEFAULT pg_catalog.current_setting('search_path'))
SECURITY DEFINER SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	guard refcursor := 'concordat_commit_guard';
	later_timeout CONSTANT text := concordat.lock_timeout_of_triggers();
	unused text := set_config('lock_timeout', '5s', true);
BEGIN
	-- To save a round trip, a library may skip name_branch and build the receipt from an earlier one. This routine therefore
	-- checks again whatever can have changed since. check_role_and_path and check_branch run only to explain a refusal.
	INSERT INTO concordat.marker (participant, branch, watched_until)
	SELECT participant, split_part(receipt, '=', 2), CASE WHEN watched_until > 0 THEN concordat.end_of_watch(receipt, watched_until) END
	FROM concordat.owner
	WHERE participant = split_part(receipt, '=', 1)
		-- The receipt has the present epoch (A1), and the cluster has admitted this server (F2).
		AND owner = split_part(receipt, ':', 3) AND instance = concordat.instance()
		-- The session's user is an application of this database. The first test saves most sessions the call.
		AND (session_user = ANY (concordat.app_users() || agent_role) OR concordat.is_application(session_user, agent_role))
		-- The agent can settle a branch of this role (A1).
		AND pg_has_role(agent_role, coalesce(nullif(current_setting('role'), 'none')::name, session_user), concordat.set_role_privilege());

	IF NOT FOUND OR concordat.is_closed() OR NOT concordat.has_expected_role_and_path(caller_path) THEN
		CALL concordat.check_role_and_path(caller_path);
		unused := concordat.name_branch(true); -- name_branch calls check_branch
		RAISE 'concordat: this transaction began with outdated information about the database, which is normal just after a restart, a failover or a move to another cluster. Run the transaction again [database-interrupted]'
			USING ERRCODE = 'serialization_failure';
	END IF;

	-- Other databases will commit because this one has prepared.
	unused := concat(concordat.require_synchronous_commit(), set_config('lock_timeout', later_timeout, true));
	CLOSE guard;
END
$$;

-- Makes a serializable run serializable across databases. It follows PREPARE TRANSACTION, in a transaction of its own:
--
--   BEGIN ISOLATION LEVEL SERIALIZABLE READ WRITE; CALL concordat.validate_branch('BRANCH', LOCK_TIMEOUT); ROLLBACK
--
-- A transaction that overwrites what another has read must be decided after that one. PostgreSQL alone would accept
-- either order, and another database could then need the opposite one. Call a prepared branch stale if a prepared or
-- committed transaction has overwritten something that it has read. This routine fails if its own branch is stale.
-- Otherwise it waits for every stale branch to finish, because its own may be the overwriter.
--
-- PostgreSQL tells which are stale: it refuses a serializable read of a row that a stale branch has written, such as its
-- marker. Reader, branch and overwriter would be a "dangerous structure" (src/backend/storage/lmgr/README-SSI), in which
-- only the reader can still fail. The manual does not promise that, so TestValidateBranch runs on each tested version.
-- The idea is from Sonata (VLDB 2025). docs/design/serializable.md has the proof.
--
-- The markers are not committed, so the reads return no row. They use the index, because a sequential scan would
-- conflict with every new marker, and one plan serves all calls. The wait lasts for the lock timeout, but at least for the
-- usual time of a commit.
--
-- The routine does not queue for a lock on the table: a statement such as VACUUM FULL would be waiting for this very branch.
-- It fails instead, and the library rolls the branch back.
CREATE OR REPLACE PROCEDURE concordat.validate_branch(own text, lock_timeout integer)
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan
SET lock_timeout = '1ms' LANGUAGE plpgsql AS $$
DECLARE
	started CONSTANT timestamptz := clock_timestamp();
	longest_wait CONSTANT interval := greatest(lock_timeout, 50) * interval '1 ms';
	prepared CONSTANT text[] := ARRAY(SELECT gid FROM pg_prepared_xact()); -- of all databases; only this one's have a marker here
	other text;
	waited interval;
BEGIN
	IF current_setting('transaction_isolation') <> 'serializable' OR current_setting('transaction_read_only')::boolean THEN
		RAISE 'concordat: validate_branch needs a transaction of its own that is SERIALIZABLE and READ WRITE [internal-error]' USING ERRCODE = 'invalid_transaction_state';
	END IF;
	IF (own = ANY (prepared)) IS NOT TRUE THEN
		RAISE 'concordat: the branch was rolled back before its validation. Run the transaction again [serialization-failure]' USING ERRCODE = 'serialization_failure';
	END IF;

	-- Usually no branch is stale, and one query shows that.
	BEGIN
		PERFORM FROM concordat.marker WHERE branch = ANY (prepared);
		RETURN;
	EXCEPTION WHEN serialization_failure THEN
	END;

	BEGIN
		PERFORM FROM concordat.marker WHERE branch = own;
	EXCEPTION WHEN serialization_failure THEN
		RAISE 'concordat: another transaction has changed what this serializable one has read. Run the transaction again [serialization-failure]' USING ERRCODE = 'serialization_failure';
	END;

	FOREACH other IN ARRAY prepared LOOP
		BEGIN
			PERFORM FROM concordat.marker WHERE branch = other;
		EXCEPTION WHEN serialization_failure THEN
			WHILE EXISTS (SELECT FROM pg_prepared_xact() WHERE gid = other) LOOP
				waited := clock_timestamp() - started;
				IF waited >= longest_wait THEN
					RAISE 'concordat: the serializable transaction % must finish first, because what it has read has changed. Run the transaction again [serialization-failure]',
						split_part(other, ':', 1) USING ERRCODE = 'lock_not_available';
				END IF;
				PERFORM pg_sleep_for(interval '1 ms' + waited / 10);
			END LOOP;
		END;
	END LOOP;
END
$$;

-- Allows COMMIT in the only branch of a run, whose caller has asked for one-phase commit. It checks all that
-- mark_branch does, except the receipt. It writes no marker, because one without a logged commit would raise the alert "split".
CREATE OR REPLACE PROCEDURE concordat.allow_one_phase_commit(caller_path text DEFAULT pg_catalog.current_setting('search_path'))
SECURITY DEFINER SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	guard refcursor := 'concordat_commit_guard';
	unused text;
BEGIN
	IF NOT concordat.has_expected_role_and_path(caller_path) THEN
		CALL concordat.check_role_and_path(caller_path);
	END IF;
	unused := (concordat.check_branch()).participant;

	unused := concat(concordat.require_synchronous_commit(), set_config('lock_timeout', concordat.lock_timeout_of_triggers(), true));
	CLOSE guard;
END
$$;

-- Whether this server would have the branch unless it was rolled back: it is the admitted instance, in the branch's epoch
-- or a later one. A standby shows no prepared transactions, a server that is not checked yet may lag, and a former
-- primary lacks the branches of its successor. An owner is concordat.CLUSTER.PARTICIPANT.GENERATION.EPOCH, in base 36.
CREATE OR REPLACE FUNCTION concordat.is_admitted_for(branch text)
RETURNS boolean SET search_path = pg_catalog, pg_temp SET enable_seqscan = on LANGUAGE plpgsql AS $$
DECLARE
	branch_owner CONSTANT text := split_part(branch, ':', 3);
BEGIN
	RETURN NOT pg_is_in_recovery() AND EXISTS (
		SELECT FROM concordat.owner
		WHERE instance = concordat.instance() AND (string_to_array(owner, '.'))[:3] = (string_to_array(branch_owner, '.'))[:3]
			AND lpad(split_part(owner, '.', 5), 7, '0') >= lpad(split_part(branch_owner, '.', 5), 7, '0') COLLATE "C"
	);
END
$$;

-- Returns 'prepared', 'committed' or 'absent'. A server on which absence proves nothing returns 'unknown' instead.
-- watched_until is the value that mark_branch was given. After that time, the agent may have deleted the marker of a
-- commit, so the answer is 'expired' rather than 'absent'.
--
-- The admission is read first, then the marker, and the clock last, so that a promotion, a commit or a deletion between
-- the steps does no harm. While maintenance has locked a table, the answer is 'unknown', so that polls do not pile up.
-- Sequential scans are off because a plan made while the table was empty would stay when it has grown.
CREATE OR REPLACE FUNCTION concordat.branch_outcome(branch text, watched_until bigint)
RETURNS text SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET lock_timeout = '50ms' LANGUAGE plpgsql AS $$
DECLARE
	admitted boolean;
	marked boolean;
BEGIN
	admitted := concordat.is_admitted_for(branch);
	IF EXISTS (SELECT FROM pg_prepared_xacts WHERE gid = branch AND database = current_database()) THEN
		RETURN 'prepared';
	END IF;

	IF NOT admitted OR current_setting('transaction_isolation') IN ('read committed', 'read uncommitted') THEN
		marked := EXISTS (SELECT FROM concordat.marker m WHERE m.branch = branch_outcome.branch);
	ELSE
		-- At a stricter level, a SELECT would use a snapshot from before the first step, and its predicate lock could fail
		-- other branches. Probing the unique index has neither problem.
		BEGIN
			INSERT INTO concordat.marker VALUES ('', branch);
			RAISE no_data_found; -- undoes the INSERT
		EXCEPTION
			WHEN unique_violation THEN marked := true;
			WHEN no_data_found THEN marked := false;
		END;
	END IF;

	RETURN CASE
		WHEN marked THEN 'committed'
		WHEN NOT admitted THEN 'unknown'
		WHEN clock_timestamp() < to_timestamp(watched_until / 1000.0) THEN 'absent'
		ELSE 'expired'
	END;
EXCEPTION WHEN lock_not_available THEN
	RETURN 'unknown';
END
$$;

-- Inside a branch, the application's own transactions become savepoints. Libraries use the routines below to make those
-- behave like real transactions. All run with the privileges of their caller, and use only the catalog and the session.

-- Whether anything has written or locked a row since the open savepoint at this depth; 0 is the branch itself.
-- With its first write, a savepoint and all around it get transaction ids, and each locks its id while it is open.
-- If the branch has written only to a foreign table, the savepoint is unknown, so the result is true at every depth.
CREATE OR REPLACE FUNCTION concordat.savepoint_has_written(depth integer DEFAULT 1)
RETURNS boolean SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF pg_current_xact_id_if_assigned() IS NULL THEN
		RETURN concordat.has_foreign_writes();
	ELSIF depth = 0 THEN
		RETURN true;
	END IF;
	RETURN (SELECT count(*) > depth FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid');
END
$$;

-- Consecutive reads share a savepoint, so one that fails rolls back the others. A view may have written in one of those.
-- The routines below detect that after the rollback. If the level around the savepoint had not written, it now has a
-- transaction id. Otherwise they compare command ids, which each write or row lock advances and no rollback resets.
--
--   concordat.shared_reads  "DEPTH COMMAND_ID" from before the savepoint, or empty if no id was taken

-- Returns the next command id, and uses it up. Only a new row shows it, so this inserts one and rolls that back.
-- In a read-only branch, the result is always 0.
CREATE OR REPLACE FUNCTION concordat.take_command_id()
RETURNS bigint SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s' LANGUAGE plpgsql AS $$
DECLARE
	command_id text;
BEGIN
	IF current_setting('transaction_read_only') = 'on' THEN
		RETURN 0;
	END IF;
	INSERT INTO concordat.boundary VALUES (gen_random_uuid()) RETURNING cmin INTO command_id;
	RAISE no_data_found;
EXCEPTION WHEN no_data_found THEN
	RETURN command_id::bigint;
END
$$;

-- Directly precedes a savepoint that reads will share, unless it is the first one inside the level at this depth.
-- A level that has not written must not look as if it had, so it takes no command id.
CREATE OR REPLACE PROCEDURE concordat.begin_shared_reads(depth integer)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	baseline text := '';
BEGIN
	IF concordat.savepoint_has_written(depth) THEN
		baseline := concat(depth, ' ', concordat.take_command_id());
	END IF;
	baseline := set_config('concordat.shared_reads', baseline, true);
END
$$;

-- Follows the rollback of a shared savepoint, and returns whether anything in it had written or locked a row.
CREATE OR REPLACE FUNCTION concordat.shared_reads_have_written(depth integer)
RETURNS boolean SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	baseline CONSTANT bigint[] := string_to_array(current_setting('concordat.shared_reads', true), ' ');
BEGIN
	IF baseline[1] = depth THEN -- any other is from an earlier call
		RETURN concordat.take_command_id() > baseline[2] + 1;
	END IF;
	RETURN concordat.savepoint_has_written(depth);
END
$$;

-- PostgreSQL runs deferred triggers when the branch ends. By then, the tenant or role of the application's transaction may
-- be gone, and a trigger under row-level security would see other rows. The routines below run the triggers earlier, and
-- those of the next file decide when. They name each constraint trigger in SET CONSTRAINTS. Foreign keys and unique
-- constraints depend on no setting, and stay deferred.
--
-- They keep their state in two settings of the branch. A rollback restores it, and also makes the triggers pending again.
--
--   concordat.trigger_tables   {"OID": "changes", ...} of the tables whose triggers have run. It is empty until a routine
--                              has dealt with the transactions that committed before the branch tracked settings
--   concordat.blocked_trigger  a trigger that had to stay pending, and why. No setting may change after that

-- Returns a value that changes whenever this transaction changes rows of a table, or NULL if PostgreSQL does not count
-- them. TRUNCATE resets the counters, but also gives the table a new file.
CREATE OR REPLACE FUNCTION concordat.table_changes(t pg_catalog.pg_class)
RETURNS text SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	heap CONSTANT oid := 2;
BEGIN
	IF t.relam <> heap OR NOT current_setting('track_counts')::boolean THEN
		RETURN NULL;
	END IF;
	RETURN concat_ws(' ', t.relfilenode, pg_stat_get_xact_tuples_inserted(t.oid), pg_stat_get_xact_tuples_updated(t.oid), pg_stat_get_xact_tuples_deleted(t.oid));
END
$$;

-- Whether the application has a deferrable constraint trigger. pg_depend has the only index that finds one. Each copy of
-- any trigger on a partition has a row there too, so this skips from one referenced trigger to the next.
-- It needs the planner settings of pending_triggers.
CREATE OR REPLACE FUNCTION concordat.has_deferrable_triggers()
RETURNS boolean SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN EXISTS (
		WITH RECURSIVE referenced (id) AS (
			VALUES (0::oid)
			UNION ALL
			SELECT (SELECT min(refobjid) FROM pg_depend WHERE refclassid = 'pg_trigger'::regclass AND refobjid > id) FROM referenced WHERE id IS NOT NULL
		)
		SELECT FROM referenced
		WHERE (SELECT tgdeferrable AND NOT tgisinternal AND tgrelid <> 'concordat.boundary'::regclass FROM pg_trigger WHERE oid = id)
	);
END
$$;

-- Finds the deferrable constraint triggers that may be pending. PostgreSQL does not list them, so these are the triggers
-- of all tables that this transaction has locked for writing, unless a table is unchanged since its triggers last ran.
--
--   names     those that SET CONSTRAINTS can run, as qualified names; NULL if there are none
--   deferred  those of them that are INITIALLY DEFERRED
--   tables    their tables, in the form of concordat.trigger_tables
--   blocked   "NAME: REASON" for one of the others, or NULL
--
-- A database without such triggers does not pay for reading pg_locks. All lookups use an index, so the number of schemas
-- does not matter. The block is rolled back, so that the prepared branch keeps no lock on the catalogs.
CREATE OR REPLACE FUNCTION concordat.pending_triggers(OUT names text[], OUT deferred text[], OUT tables jsonb, OUT blocked text)
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET enable_bitmapscan = off SET enable_hashjoin = off SET enable_mergejoin = off
SET jit = off SET plan_cache_mode = force_generic_plan LANGUAGE plpgsql AS $$
BEGIN
	IF concordat.has_deferrable_triggers() THEN
		WITH written AS MATERIALIZED (
			SELECT DISTINCT relation FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock' AND relation <> 'concordat.boundary'::regclass
		), triggers AS MATERIALIZED (
			SELECT relation, concordat.table_changes(t) AS changes, format('%s.%I', connamespace::regnamespace, conname) AS name, condeferred,
				CASE WHEN NOT has_schema_privilege(connamespace, 'USAGE')
					THEN format('its schema is closed to the current role. Run GRANT USAGE ON SCHEMA %s TO %s', connamespace::regnamespace, quote_ident(current_user))
				-- SET CONSTRAINTS gives all constraints of one name the same mode.
				WHEN EXISTS (SELECT FROM pg_constraint other WHERE (other.conname, other.connamespace) = (c.conname, c.connamespace) AND other.condeferred <> c.condeferred)
					THEN 'its schema has another constraint of that name, and only one of them is INITIALLY DEFERRED. Give them different names'
				END AS obstacle
			FROM written JOIN pg_constraint c ON conrelid = relation JOIN pg_class t ON t.oid = relation
			WHERE contype = 't' AND condeferrable AND relkind <> 'p' -- a partition has its own copy of its parent's trigger
				AND EXISTS (SELECT FROM pg_trigger WHERE tgconstraint = c.oid AND tgenabled <> 'D')
		)
		SELECT array_agg(name) FILTER (WHERE obstacle IS NULL),
			array_agg(name) FILTER (WHERE obstacle IS NULL AND condeferred),
			jsonb_object_agg(relation, changes) FILTER (WHERE obstacle IS NULL),
			min(name || ': ' || obstacle)
		INTO names, deferred, tables, blocked
		FROM triggers
		WHERE (changes = concordat.stored_settings('concordat.trigger_tables') ->> relation::text) IS NOT TRUE;
	END IF;
	RAISE no_data_found;
EXCEPTION WHEN no_data_found THEN
END
$$;

-- Runs the pending events of these triggers, in the order in which they were queued, and leaves the triggers IMMEDIATE.
-- The triggers get the caller's search path. Nothing here resolves an unqualified name after the path has changed.
CREATE OR REPLACE PROCEDURE concordat.make_immediate(names text[], caller_path text)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	command CONSTANT text := format('SET CONSTRAINTS %s IMMEDIATE', array_to_string(names, ', '));
	own_timeout CONSTANT text := current_setting('lock_timeout');
BEGIN
	PERFORM set_config('lock_timeout', concordat.lock_timeout_of_triggers(), true), set_config('search_path', caller_path, true);
	EXECUTE command;
	PERFORM pg_catalog.set_config('lock_timeout', own_timeout, true) WHERE concordat.has_handlers();
END
$$;

-- Runs the deferred triggers as a COMMIT would, and returns each to the mode with which a new transaction starts.
-- No open transaction of the application may have written.
CREATE OR REPLACE PROCEDURE concordat.run_deferred_triggers(caller_path text)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	tables jsonb := coalesce(nullif(current_setting('concordat.trigger_tables', true), ''), '{}');
	pending record;
	immediate text[] := '{}';
	deferred text[];
	unused text;
BEGIN
	-- A trigger may write to another table that has deferred triggers, so repeat until no new ones appear.
	WHILE pg_current_xact_id_if_assigned() IS NOT NULL LOOP
		pending := concordat.pending_triggers();
		IF pending.blocked IS NOT NULL THEN
			unused := set_config('concordat.blocked_trigger', pending.blocked, true);
		END IF;
		EXIT WHEN pending.names IS NULL;

		tables := tables || pending.tables;
		EXIT WHEN pending.names <@ immediate;

		CALL concordat.make_immediate(pending.names, caller_path);
		immediate := immediate || pending.names;
		deferred := deferred || pending.deferred;
	END LOOP;

	IF deferred IS NOT NULL THEN
		EXECUTE format('SET CONSTRAINTS %s DEFERRED', array_to_string(deferred, ', '));
	END IF;
	unused := concat(set_config('concordat.trigger_tables', tables::text, true), set_config('concordat.boundary', '', true));
END
$$;

-- Precedes every change of a setting other than a timeout, and fails if a trigger had to stay pending.
CREATE OR REPLACE PROCEDURE concordat.check_blocked_trigger()
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF current_setting('concordat.blocked_trigger', true) <> '' THEN
		RAISE 'concordat: the role or a setting must not change before a deferred trigger has run, but the library cannot run % [deferred-trigger]', current_setting('concordat.blocked_trigger')
			USING ERRCODE = 'YC005';
	END IF;
END
$$;

-- Takes the place of end_earlier_transactions for a library before version 4.
CREATE OR REPLACE PROCEDURE concordat.run_earlier_triggers(caller_path text DEFAULT pg_catalog.current_setting('search_path'))
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF coalesce(current_setting('concordat.trigger_tables', true), '') = '' THEN
		CALL concordat.run_deferred_triggers(caller_path);
	END IF;
END
$$;

-- Fails if triggers from before the branch tracked settings may still be pending. It is too late to run them, because no
-- boundary separates them from those of the open transaction.
CREATE OR REPLACE PROCEDURE concordat.check_earlier_triggers()
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	pending record;
BEGIN
	IF current_setting('concordat.trigger_tables', true) <> '' THEN
		RETURN;
	END IF;

	pending := concordat.pending_triggers();
	IF pending.names IS NOT NULL THEN
		RAISE 'concordat: a statement changes the role or a setting in the middle of a local transaction, and the deferred trigger % may still have to run for an earlier one. Make the change the first statement of its transaction, or declare the setting: see docs/guides/postgres.md#deferred-triggers [deferred-trigger]',
			pending.names[1] USING ERRCODE = 'YC005';
	END IF;

	-- If a trigger is blocked, save_settings fails next.
	PERFORM set_config('concordat.trigger_tables', '{}', true), set_config('concordat.blocked_trigger', coalesce(pending.blocked, ''), true);
END
$$;

-- When a transaction of the application commits, its deferred triggers run only if they would otherwise see other
-- settings. If not, they wait for the end of the branch, and need the settings that apply between transactions.
--
-- A later transaction may change a setting without notice, in a function, and queue triggers of its own. SET CONSTRAINTS
-- cannot run only the earlier ones. But PostgreSQL runs them in order, so each commit that leaves triggers waiting queues
-- one more event, the boundary. The earlier triggers then run with the old settings, and the boundary switches to the new.
--
--   concordat.boundary           {"id": ..., "tables": ...} of the last boundary, or empty if no triggers are waiting.
--                                tables has the form of concordat.trigger_tables
--   concordat.replaced_settings  the old values of what the open transaction has changed for the session
--   concordat.next_settings      the values to which the boundary must switch

-- Whether a setting is one of PostgreSQL's timeouts. A trigger's result does not depend on those.
CREATE OR REPLACE FUNCTION concordat.is_timeout(setting text)
RETURNS boolean IMMUTABLE LANGUAGE sql AS $$
	SELECT setting OPERATOR(pg_catalog.~) '^[a-z_]+_timeout$'
$$;

-- Whether no trigger can depend on these names, which are separated by spaces. See precede_set_constraints for ours.
CREATE OR REPLACE FUNCTION concordat.are_harmless(names text)
RETURNS boolean IMMUTABLE LANGUAGE sql AS $$
	SELECT names OPERATOR(pg_catalog.~) '^ *(([a-z_]+_timeout|concordat[.](all|named)_constraints)( +|$))+$'
$$;

-- Returns the part of {"name": "value", ...} that a trigger could tell from the present settings, or NULL.
CREATE OR REPLACE FUNCTION concordat.different_values(settings jsonb, caller_path text)
RETURNS jsonb SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN (SELECT jsonb_object_agg(key, value) FROM jsonb_each_text(settings) WHERE NOT concordat.is_timeout(key)
		AND coalesce(value, '') <> coalesce(CASE key WHEN 'search_path' THEN caller_path ELSE current_setting(key, true) END, ''));
END
$$;

-- Returns the old values of the settings that the open transaction has changed for itself, and for the session.
CREATE OR REPLACE FUNCTION concordat.old_values(situation text, caller_path text, OUT of_transaction jsonb, OUT of_session jsonb)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	of_transaction := concordat.different_values(concordat.classify_changes(situation, caller_path), caller_path);
	of_session := concordat.different_values(concordat.stored_settings('concordat.replaced_settings'), caller_path);
END
$$;

-- Returns the values that the waiting triggers need in place of the present ones, or {}.
CREATE OR REPLACE FUNCTION concordat.earlier_values(caller_path text)
RETURNS jsonb SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN (SELECT coalesce(of_transaction, '{}') || coalesce(of_session, '{}') FROM concordat.old_values('alone', caller_path));
END
$$;

-- Fails if a setting has changed, or if the statement is about to change one.
CREATE OR REPLACE PROCEDURE concordat.check_set_constraints(earlier jsonb, changing text)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	setting CONSTANT text := coalesce(changing, (SELECT min(name) FROM jsonb_object_keys(earlier) AS name));
BEGIN
	IF setting IS NOT NULL THEN
		RAISE 'concordat: SET CONSTRAINTS would run the deferred triggers of an earlier local transaction with another value of %. Set it in the first statement of the transaction, or send SET CONSTRAINTS ALL IMMEDIATE as a statement of its own [deferred-trigger]',
			setting USING ERRCODE = 'YC005';
	END IF;
END
$$;

-- Queues a boundary after the triggers of these tables. As for the marker, a wait for the table is not a conflict. A
-- sequential scan would make serializable branches conflict with each other.
CREATE OR REPLACE PROCEDURE concordat.queue_boundary(tables jsonb)
SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s' SET enable_seqscan = off LANGUAGE plpgsql AS $$
DECLARE
	boundary_id CONSTANT uuid := gen_random_uuid();
	place tid;
BEGIN
	SET CONSTRAINTS concordat.boundary DEFERRED;
	INSERT INTO concordat.boundary VALUES (boundary_id) RETURNING ctid INTO place;
	DELETE FROM concordat.boundary WHERE ctid = place;
	PERFORM set_config('concordat.boundary', jsonb_build_object('id', boundary_id, 'tables', tables)::text, true);
END
$$;

-- Follows the waiting triggers, and returns the settings for those after them, or NULL if these stay as they are.
CREATE OR REPLACE FUNCTION concordat.reach_boundary(boundary_id uuid, caller_path text)
RETURNS jsonb SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	next_settings CONSTANT jsonb := nullif(current_setting('concordat.next_settings', true), '');
BEGIN
	IF boundary_id::text IS DISTINCT FROM concordat.stored_settings('concordat.boundary') ->> 'id' THEN
		RETURN NULL;
	END IF;
	PERFORM set_config('concordat.boundary', '', true), set_config('concordat.next_settings', '', true);

	IF next_settings IS NOT NULL THEN
		-- The waiting triggers may have queued others. This leaves out the later ones, which PostgreSQL has already chosen to run.
		CALL concordat.run_deferred_triggers(caller_path);
	ELSIF EXISTS (SELECT FROM pg_cursors WHERE name = 'concordat_commit_guard') THEN -- the branch is not ending
		CALL concordat.check_set_constraints(concordat.earlier_values(caller_path), NULL);
	END IF;
	RETURN next_settings;
END
$$;

-- The boundary's trigger. It must change the search path for the triggers after it, and so qualifies every name.
CREATE OR REPLACE FUNCTION concordat.cross_boundary()
RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	PERFORM concordat.swap_settings(concordat.reach_boundary(NEW.id, pg_catalog.current_setting('search_path')));
	RETURN NULL;
END
$$;

-- Runs the waiting triggers with the old settings, and then the others of these names with the present ones.
CREATE OR REPLACE PROCEDURE concordat.run_across_boundary(names text[], old_settings jsonb, caller_path text)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	present CONSTANT jsonb := coalesce(concordat.swap_settings(old_settings - 'search_path'), '{}') || jsonb_build_object('search_path', caller_path);
BEGIN
	PERFORM set_config('concordat.next_settings', present::text, true);
	CALL concordat.make_immediate(names || 'concordat.boundary'::text, coalesce(old_settings ->> 'search_path', caller_path));

	IF current_setting('concordat.next_settings') <> '' THEN
		RAISE 'concordat: the trigger on concordat.boundary has not run. As an administrator, run ALTER TABLE concordat.boundary ENABLE ALWAYS TRIGGER boundary [deferred-trigger]'
			USING ERRCODE = 'YC002';
	END IF;
END
$$;

-- Precedes SET CONSTRAINTS ... IMMEDIATE while triggers are waiting. A library announces that statement as a change of
-- concordat.all_constraints or concordat.named_constraints. names also has the settings that the same text changes.
CREATE OR REPLACE PROCEDURE concordat.precede_set_constraints(names text[], caller_path text)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	earlier CONSTANT jsonb := concordat.earlier_values(caller_path);
	changing CONSTANT text := (SELECT min(name) FROM unnest(names) AS name WHERE name <> '' AND NOT concordat.are_harmless(name));
BEGIN
	IF 'concordat.named_constraints' = ANY (names) THEN -- that statement does not reach the boundary
		CALL concordat.check_set_constraints(earlier, changing);
	ELSIF earlier <> '{}' AND changing IS NULL THEN
		CALL concordat.run_across_boundary((concordat.pending_triggers()).names, earlier, caller_path);
	END IF;
END
$$;

-- Follows a commit of the application, and either runs the pending triggers or lets them wait. situation is as in
-- classify_changes. With must_run, they run in any case.
CREATE OR REPLACE PROCEDURE concordat.commit_triggers(situation text, caller_path text, must_run boolean)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	pending CONSTANT record := concordat.pending_triggers();
	earlier_tables jsonb;
	are_waiting boolean; -- earlier transactions have left triggers
	are_new boolean; -- this one may have queued some
	old record;
BEGIN
	IF pending.blocked IS NOT NULL THEN
		PERFORM set_config('concordat.blocked_trigger', pending.blocked, true);
	END IF;
	IF pending.names IS NULL THEN
		RETURN;
	END IF;

	earlier_tables := concordat.stored_settings('concordat.boundary') -> 'tables';
	are_waiting := earlier_tables IS NOT NULL;
	are_new := pending.tables IS DISTINCT FROM earlier_tables OR pending.tables @? '$.* ? (@ == null)';
	old := concordat.old_values(situation, caller_path);

	IF must_run OR are_new AND old.of_transaction IS NOT NULL OR are_waiting AND old.of_session IS NOT NULL THEN
		IF are_waiting AND coalesce(old.of_transaction, old.of_session) IS NOT NULL THEN
			CALL concordat.run_across_boundary(pending.names, concordat.earlier_values(caller_path), caller_path);
		END IF;
		CALL concordat.run_deferred_triggers(caller_path);
	ELSIF are_new THEN
		CALL concordat.queue_boundary(pending.tables);
	END IF;
END
$$;

-- Runs the pending triggers if applying {"name": "value", ...} would change what they see. All their transactions have committed.
CREATE OR REPLACE PROCEDURE concordat.run_triggers_before(wanted jsonb, caller_path text DEFAULT pg_catalog.current_setting('search_path'))
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF concordat.different_values(wanted, caller_path) IS NOT NULL THEN
		CALL concordat.run_deferred_triggers(caller_path);
	END IF;
END
$$;

-- Precedes the savepoint of a transaction whose first statement changes these settings, if another one has committed.
-- The name ? stands for a setting that the library cannot name.
CREATE OR REPLACE PROCEDURE concordat.end_earlier_transactions(names text, caller_path text DEFAULT pg_catalog.current_setting('search_path'))
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF coalesce(current_setting('concordat.trigger_tables', true), '') = '' THEN
		PERFORM set_config('concordat.trigger_tables', '{}', true);
	ELSIF coalesce(current_setting('concordat.boundary', true), '') = '' THEN
		RETURN;
	END IF;

	IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
		CALL concordat.commit_triggers('alone', caller_path, NOT concordat.are_harmless(names));
	END IF;
END
$$;

-- Precedes a statement that changes these settings, if a transaction has committed before the branch tracked settings.
CREATE OR REPLACE PROCEDURE concordat.check_earlier_transactions(names text)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF NOT concordat.are_harmless(names) THEN
		CALL concordat.check_earlier_triggers();
	END IF;
END
$$;

-- SET LOCAL outlives the release of a savepoint, so the application's next transaction would inherit a tenant or a role.
-- The routines below restore such settings. A library names those that it finds in the text of a statement. To notice
-- what functions and triggers change, the routines compare the values of the names in the table concordat.setting, and
-- with them role and search_path. PostgreSQL can neither list custom settings nor tell the scope of a change, so that
-- table has both. While it is empty, a library calls these routines only after a statement has named a setting.
--
-- The routines keep their state in settings of the branch, so that a rollback restores it together with the values that
-- it describes. Each has the form {"name": "value", ...}:
--
--   concordat.saved_settings     the values to return to when the application's current transaction ends
--   concordat.expected_settings  the values that the listed settings have between the application's transactions
--   concordat.initial_settings   the values to return to when a call of a held branch ends
--   concordat.session_settings   the values that the compared settings had before the branch, once one of them has changed
--
-- Every branch has expected values for role and search_path. To save it the cost of JSON, they are the plain text of
-- concordat.expected_role and concordat.expected_path.
--
-- There are two layers, because search_path is one of the settings. A routine that fixes its search path cannot read the
-- caller's, and its own change of it ends when it returns. So those in PL/pgSQL only compute, and get the caller's path as
-- an argument. Those in LANGUAGE sql, which follow them, read and change the path.

-- Returns one of the settings that hold JSON.
CREATE OR REPLACE FUNCTION concordat.stored_settings(store text)
RETURNS jsonb SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN coalesce(nullif(current_setting(store, true), ''), '{}');
END
$$;

-- Returns the expected values of all compared settings, or {} outside a branch.
CREATE OR REPLACE FUNCTION concordat.expected_values()
RETURNS jsonb SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN CASE WHEN current_setting('concordat.expected_role', true) <> ''
		THEN coalesce(nullif(current_setting('concordat.expected_settings', true), ''), '{}')::jsonb
			|| jsonb_build_object('role', current_setting('concordat.expected_role', true), 'search_path', current_setting('concordat.expected_path', true))
		ELSE '{}'
	END;
END
$$;

-- Replaces the result of expected_values.
CREATE OR REPLACE PROCEDURE concordat.expect_values(expected jsonb)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	PERFORM set_config('concordat.expected_role', expected ->> 'role', true),
		set_config('concordat.expected_path', expected ->> 'search_path', true),
		set_config('concordat.expected_settings', (expected - 'role' - 'search_path')::text, true);
END
$$;

-- Returns the values that the compared settings had before the branch.
CREATE OR REPLACE FUNCTION concordat.session_values()
RETURNS jsonb SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN coalesce(nullif(current_setting('concordat.session_settings', true), '')::jsonb, concordat.expected_values());
END
$$;

-- Whether the current role may read a setting. Some are only for administrators, and branches do not compare those.
CREATE OR REPLACE FUNCTION concordat.may_read(setting text)
RETURNS boolean SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	PERFORM current_setting(setting, true);
	RETURN true;
EXCEPTION WHEN insufficient_privilege THEN
	RETURN false;
END
$$;

-- Notes the values of the listed settings. It precedes begin_branch in a database whose table concordat.setting has a row.
CREATE OR REPLACE PROCEDURE concordat.remember_settings()
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	listed jsonb;
	unused text;
BEGIN
	BEGIN
		SELECT coalesce(jsonb_object_agg(name, current_setting(name, true)), '{}') INTO listed FROM concordat.setting;
	EXCEPTION WHEN insufficient_privilege THEN -- rare, and asking about each name is slower
		SELECT coalesce(jsonb_object_agg(name, current_setting(name, true)), '{}') INTO listed FROM concordat.setting WHERE concordat.may_read(name);
	END;

	unused := set_config('concordat.expected_settings', listed::text, true);
END
$$;

-- Follows a statement whose text has changed these settings for the session: their present values are meant to stay.
-- Names are separated by spaces. NULL stands for all that are compared.
CREATE OR REPLACE PROCEDURE concordat.keep_settings(names text, caller_path text DEFAULT pg_catalog.current_setting('search_path'))
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	saved jsonb := concordat.stored_settings('concordat.saved_settings');
	expected jsonb := concordat.expected_values();
	setting text;
BEGIN
	FOREACH setting IN ARRAY coalesce(string_to_array(names, ' '), ARRAY(SELECT jsonb_object_keys(expected))) LOOP
		saved := saved - setting;
		IF expected ? setting THEN
			expected := expected || jsonb_build_object(setting, CASE setting WHEN 'search_path' THEN caller_path ELSE current_setting(setting, true) END);
		END IF;
	END LOOP;

	PERFORM set_config('concordat.saved_settings', saved::text, true), set_config('concordat.session_settings', concordat.session_values()::text, true);
	CALL concordat.expect_values(expected);
END
$$;

-- Remembers the old value of a setting that changes for the session. An earlier change in the same call or transaction wins.
CREATE OR REPLACE PROCEDURE concordat.note_session_change(setting text, old_value text)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	PERFORM set_config(store, (jsonb_build_object(setting, old_value) || concordat.stored_settings(store))::text, true)
	FROM unnest('{concordat.initial_settings, concordat.replaced_settings}'::text[]) AS store;
END
$$;

-- Finds the changes that no statement's text has explained, and treats each as its declared scope demands. It fails for
-- one without a declaration. Returns the saved settings, with those that it has added. What ran in the savepoint is:
--
--   'alone'        one transaction of the application
--   'overlapping'  one that overlaps another, which would inherit a change for the session. So that fails too
--   'shared'       several plain reads, whose later ones have inherited any change. So every change fails
CREATE OR REPLACE FUNCTION concordat.classify_changes(situation text, caller_path text)
RETURNS jsonb SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	-- This runs after every transaction of the application, so it does without the call of stored_settings.
	saved jsonb := coalesce(nullif(current_setting('concordat.saved_settings', true), ''), '{}');
	expected CONSTANT jsonb := concordat.expected_values();
	changed text;
	old_value text;
	declared text;
	readable jsonb;
BEGIN
	-- A custom setting is NULL until the session first uses it, and '' after that use has ended.
	FOR changed, old_value IN SELECT key, value FROM jsonb_each_text(expected)
		WHERE NOT saved ? key AND coalesce(value, '') <> coalesce(CASE key WHEN 'search_path' THEN caller_path ELSE current_setting(key, true) END, '')
	LOOP
		-- An extension's setting gets its default when the session loads the extension.
		IF old_value IS NULL AND EXISTS (SELECT FROM pg_settings WHERE lower(name) = changed AND source <> 'session') THEN
			CALL concordat.keep_settings(changed, caller_path);
			CONTINUE;
		END IF;

		SELECT min(scope) INTO declared FROM concordat.setting WHERE name = changed HAVING min(scope) = max(scope);
		IF situation = 'shared' THEN
			RAISE 'concordat: a view, policy or operator has changed the setting % in a read that shared its savepoint with other reads. Run that read in a transaction of its own [read-with-side-effects]', changed
				USING ERRCODE = 'YC005';
		ELSIF changed = 'default_transaction_read_only' AND current_setting(changed) = 'on' AND declared IS DISTINCT FROM 'transaction' THEN
			-- A savepoint ignores this default. Only a library can apply it, and none has seen the change.
			RAISE 'concordat: a function, trigger or computed statement has made the session read-only, which the request''s later transactions would ignore. Send SET default_transaction_read_only as a statement of its own [setting-changed]'
				USING ERRCODE = 'YC005';
		ELSIF declared IS NULL THEN
			CALL concordat.refuse_undeclared_change(changed);
		ELSIF declared = 'transaction' THEN
			saved := saved || jsonb_build_object(changed, old_value);
		ELSIF situation = 'overlapping' THEN
			RAISE 'concordat: local transactions overlap, and a function in one of them has changed % for the session that they share. Run them one after the other, or combine them [transactions-overlap]',
				changed USING ERRCODE = 'YC005';
		ELSE
			IF NOT concordat.is_timeout(changed) THEN
				CALL concordat.check_blocked_trigger();
			END IF;
			CALL concordat.note_session_change(changed, old_value);
			CALL concordat.keep_settings(changed, caller_path);
		END IF;
	END LOOP;

	RETURN saved;
EXCEPTION WHEN insufficient_privilege THEN
	-- A setting has become unreadable in this branch, through another role or an extension that was loaded.
	SELECT jsonb_object_agg(key, value) INTO readable FROM jsonb_each(expected) WHERE concordat.may_read(key);
	IF readable = expected THEN
		RAISE;
	END IF;

	CALL concordat.expect_values(readable);
	RETURN concordat.classify_changes(situation, caller_path);
END
$$;

-- Does the work of save_settings.
CREATE OR REPLACE FUNCTION concordat.store_settings(local_names text, session_names text, caller_path text)
RETURNS void SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	-- A function may have changed one of these names already. Its value must not be mistaken for the old one.
	saved jsonb := concordat.classify_changes('alone', caller_path);
	names CONSTANT text := local_names || ' ' || session_names;
	setting text;
	present text;
BEGIN
	IF NOT concordat.are_harmless(names) THEN
		CALL concordat.check_blocked_trigger();
	END IF;
	IF strpos(names, '?') > 0 AND current_setting('concordat.boundary', true) <> '' THEN
		RAISE 'concordat: a statement changes a setting with a computed name in the middle of a local transaction, and a deferred trigger may still have to run for an earlier one. Make the change the first statement of its transaction, or give set_config a literal name [deferred-trigger]'
			USING ERRCODE = 'YC005';
	END IF;
	IF names ~ 'concordat[.](all|named)_constraints' AND current_setting('concordat.boundary', true) <> '' THEN
		CALL concordat.precede_set_constraints(string_to_array(names, ' '), caller_path);
	END IF;

	FOREACH setting IN ARRAY array_remove(string_to_array(local_names, ' '), '?') LOOP
		-- Restoring the old value would also undo a function's change for the session, which looks just like this one.
		IF EXISTS (SELECT FROM concordat.setting s WHERE s.name = setting AND s.scope = 'session') THEN
			RAISE 'concordat: a statement changes % for the transaction, but that setting is declared with the scope session, and can have only one scope. Use SET in the statement. Or use SET LOCAL in your functions too, and repeat ''concordat database setup'' with --setting %=transaction [setting-changed]',
				setting, concordat.quote_for_shell(setting) USING ERRCODE = 'YC005';
		END IF;

		present := CASE setting WHEN 'search_path' THEN caller_path ELSE current_setting(setting, true) END;
		-- A value that was saved earlier wins: it is the one from before the application's transaction.
		saved := jsonb_build_object(setting, present) || saved;
	END LOOP;

	FOREACH setting IN ARRAY array_remove(string_to_array(session_names, ' '), '?') LOOP
		present := CASE setting WHEN 'search_path' THEN caller_path ELSE current_setting(setting, true) END;
		CALL concordat.note_session_change(setting, CASE WHEN saved ? setting THEN saved ->> setting ELSE present END);
	END LOOP;

	PERFORM set_config('concordat.saved_settings', saved::text, true);
END
$$;

-- Returns the values to restore when the application's transaction ends, or NULL if there are none, and forgets them.
-- If the transaction commits, its deferred triggers may have to run first.
CREATE OR REPLACE FUNCTION concordat.take_saved_settings(situation text, caller_path text)
RETURNS jsonb SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	commits CONSTANT boolean := situation <> 'overlapping';
	saved jsonb;
	unused text;
BEGIN
	IF commits AND pg_current_xact_id_if_assigned() IS NOT NULL THEN
		CALL concordat.commit_triggers(situation, caller_path, current_setting('concordat.runs_triggers_early', true) = 'on');
	END IF;

	saved := concordat.classify_changes(situation, caller_path);
	IF commits THEN
		unused := concat(set_config('concordat.replaced_settings', '', true),
			set_config('concordat.trigger_tables', coalesce(nullif(current_setting('concordat.trigger_tables', true), ''), '{}'), true));
	END IF;
	IF saved = '{}' THEN
		RETURN NULL;
	END IF;

	unused := set_config('concordat.saved_settings', '', true);
	RETURN saved;
END
$$;

-- Lists the settings of {"name": "value", ...} that have another value now, in the order in which to change them. The
-- user and the role come first, because the right to change another setting may depend on them.
CREATE OR REPLACE FUNCTION concordat.setting_changes(wanted jsonb, caller_path text)
RETURNS TABLE (setting text, old_value text, new_value text) SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	-- PostgreSQL refuses to turn read-only off. It ends by itself, with the savepoint of the application's transaction.
	RETURN QUERY SELECT key, present, CASE WHEN key = 'transaction_read_only' AND present = 'on' THEN present ELSE value END
	FROM jsonb_each_text(wanted), LATERAL (SELECT CASE key WHEN 'search_path' THEN caller_path ELSE current_setting(key, true) END) AS p (present)
	WHERE value IS DISTINCT FROM present
	ORDER BY key <> 'session_authorization', key <> 'role';

	IF FOUND AND current_setting('concordat.blocked_trigger', true) <> '' THEN
		IF concordat.different_values(wanted, caller_path) IS NOT NULL THEN
			CALL concordat.check_blocked_trigger();
		END IF;
	END IF;
END
$$;

-- Returns the values from before the branch of the compared settings that its calls have changed for the session.
CREATE OR REPLACE FUNCTION concordat.changed_session_settings()
RETURNS jsonb SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	initial CONSTANT jsonb := concordat.stored_settings('concordat.initial_settings');
BEGIN
	RETURN (SELECT jsonb_object_agg(key, value) FROM jsonb_each(concordat.session_values()) WHERE initial ? key);
END
$$;

-- Returns the state for resume_settings, in hexadecimal so that a library can put it into a literal. It is empty if
-- there is nothing to resume.
CREATE OR REPLACE FUNCTION concordat.encode_settings(replaced jsonb)
RETURNS text SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN coalesce(encode(convert_to(replaced::text, 'UTF8'), 'hex'), '');
END
$$;

-- Undoes encode_settings.
CREATE OR REPLACE FUNCTION concordat.decode_settings(state text, OUT names text, OUT replaced jsonb)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	replaced := convert_from(decode(state, 'hex'), 'UTF8');
	names := array_to_string(ARRAY(SELECT jsonb_object_keys(replaced)), ' ');
END
$$;

-- Precedes a statement whose text changes settings. It remembers the present values of local_names for
-- restore_settings, and those of session_names for end_call. Names are separated by spaces, and ? is an unknown one.
CREATE OR REPLACE PROCEDURE concordat.save_settings(local_names text, session_names text)
LANGUAGE sql AS $$
	SELECT concordat.store_settings(local_names, session_names, pg_catalog.current_setting('search_path'))
$$;

-- Applies {"name": "value", ...} until the branch ends, and returns the values that it has replaced, or NULL.
-- Its SET clause also keeps the planner from analyzing the body for every caller, in an attempt to inline it.
CREATE OR REPLACE FUNCTION concordat.swap_settings(wanted jsonb)
RETURNS jsonb STRICT SET jit = off LANGUAGE sql AS $$
	SELECT pg_catalog.jsonb_object_agg(setting, old_value)
	FROM concordat.setting_changes(wanted, pg_catalog.current_setting('search_path')), LATERAL pg_catalog.set_config(setting, new_value, true)
$$;

-- Follows a transaction of the application that commits. It ends that transaction's settings, after running the deferred
-- triggers that need them. Returns whether it has changed any.
CREATE OR REPLACE FUNCTION concordat.restore_settings()
RETURNS boolean LANGUAGE sql AS $$
	SELECT concordat.swap_settings(concordat.take_saved_settings('alone', pg_catalog.current_setting('search_path'))) IS NOT NULL
$$;

-- Takes the place of restore_settings after a savepoint that several plain reads have shared.
CREATE OR REPLACE PROCEDURE concordat.end_shared_reads()
LANGUAGE sql AS $$
	SELECT concordat.take_saved_settings('shared', pg_catalog.current_setting('search_path'))
$$;

-- Sets aside the settings of an open transaction of the application, so that another one can run. It returns the state
-- for resume_settings.
CREATE OR REPLACE FUNCTION concordat.suspend_settings()
RETURNS text LANGUAGE sql AS $$
	SELECT concordat.encode_settings(concordat.swap_settings(concordat.take_saved_settings('overlapping', pg_catalog.current_setting('search_path'))))
$$;

-- Undoes suspend_settings.
CREATE OR REPLACE PROCEDURE concordat.resume_settings(state text)
LANGUAGE sql AS $$
	SELECT concordat.store_settings(names, '', pg_catalog.current_setting('search_path')) FROM concordat.decode_settings(state);
	SELECT concordat.swap_settings(replaced) FROM concordat.decode_settings(state);
$$;

-- Ends one call of a held branch, which stays open for further calls to the same service. The next call may be for
-- another tenant, so it gets the settings with which the branch began. The compared ones are restored for the session
-- too: a library does not learn that a function has changed one, and would pass it on to the pool's next user.
CREATE OR REPLACE PROCEDURE concordat.end_call()
LANGUAGE sql AS $$
	SELECT concordat.restore_settings();
	CALL concordat.run_triggers_before(concordat.stored_settings('concordat.initial_settings'));
	SELECT pg_catalog.set_config(setting, new_value, false)
	FROM concordat.setting_changes(concordat.changed_session_settings(), pg_catalog.current_setting('search_path'));
	SELECT concordat.swap_settings(concordat.stored_settings('concordat.initial_settings'));
	CALL concordat.keep_settings(NULL);
$$;

-- Returns this database's participants, separated by "+", if the isolation level promises to prevent lost updates.
-- NULL stands for the session's level. A write in a later branch would break that promise, so libraries refuse it.
-- A read replica promises nothing about writes on its primary.
-- Maintenance that has locked the table may be waiting for a prepared branch of this very run, hence the lock timeout.
CREATE OR REPLACE FUNCTION concordat.protected_reads(level text)
RETURNS text SET search_path = pg_catalog, pg_temp SET lock_timeout = '1s' LANGUAGE plpgsql AS $$
DECLARE
	isolation CONSTANT text := lower(coalesce(level, current_setting('default_transaction_isolation')));
BEGIN
	IF isolation IN ('read committed', 'read uncommitted') OR pg_is_in_recovery() THEN
		RETURN '';
	END IF;
	RETURN (SELECT coalesce(string_agg(participant, '+' ORDER BY participant), '') FROM concordat.owner);
END
$$;

-- Returns what decides whether a submitted branch may execute. The agent calls it inside that branch, and reads the same
-- tables again to settle it. The block is rolled back, so that the prepared branch keeps no lock on them (P17).
CREATE OR REPLACE FUNCTION concordat.read_admission(participant text, id text, OUT cluster_id text, OUT floor bytea, OUT has_overlay boolean)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	SELECT p.cluster_id, p.floor, EXISTS (SELECT FROM concordat.overlay o WHERE o.participant = read_admission.participant AND o.id = read_admission.id)
	INTO cluster_id, floor, has_overlay
	FROM concordat.participant p WHERE p.name = read_admission.participant;
	RAISE no_data_found;
EXCEPTION WHEN no_data_found THEN
END
$$;

-- The agent's checks call this, so that the server skips the statements that follow in the same round trip.
CREATE OR REPLACE FUNCTION concordat.fail(code text, reason text)
RETURNS void SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RAISE 'concordat: %', reason USING ERRCODE = code;
END
$$;

-- Records what the agent has found in the database's code after a migration: settings that are not listed yet, and
-- whether there are handlers. It only adds protections, because its scan may be older than that of a setup.
CREATE OR REPLACE PROCEDURE concordat.note_code(settings text[], has_handlers boolean)
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '1s' LANGUAGE plpgsql AS $$
BEGIN
	IF NOT has_table_privilege(session_user, 'concordat.participant', 'UPDATE') THEN
		RAISE 'concordat: only an agent may call note_code [internal-error]' USING ERRCODE = 'insufficient_privilege';
	END IF;

	LOCK TABLE concordat.setting IN SHARE ROW EXCLUSIVE MODE;
	IF has_handlers THEN
		CALL concordat.set_has_handlers(true);
	END IF;

	INSERT INTO concordat.setting (name) SELECT unnest(settings) COLLATE "C" EXCEPT SELECT name FROM concordat.setting;
	IF FOUND THEN
		CREATE OR REPLACE FUNCTION concordat.lists_settings() RETURNS boolean IMMUTABLE LANGUAGE sql RETURN true;
	END IF;
END
$$;

-- Every role may call the routines, but check_branch and mark_branch admit only this database's applications.
GRANT USAGE ON SCHEMA concordat TO PUBLIC;
GRANT EXECUTE ON ALL ROUTINES IN SCHEMA concordat TO PUBLIC;
GRANT SELECT (participant) ON concordat.owner TO PUBLIC; -- for the error message of begin_branch
GRANT SELECT ON concordat.setting TO PUBLIC;
GRANT SELECT ON concordat.acceptance TO PUBLIC; -- for 'concordat database check'
GRANT SELECT, INSERT, DELETE ON concordat.boundary TO PUBLIC; -- PostgreSQL 18 runs its trigger as the role that inserts
