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
