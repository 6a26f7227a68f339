-- The functions and procedures that applications call (sdk/README.md). They keep their state in the transaction, so
-- they work through a pooler in transaction mode. SECURITY DEFINER lets one use the tables, to which applications have
-- no access but the view new_marker. The agent replaces them when it starts, if a body differs.
--
-- A branch is BEGIN, begin_branch, its work, name_branch, mark_branch and PREPARE TRANSACTION. Libraries also call
-- limit_lock_wait, prepare_statements and branch_outcome; the rest are helpers. In the source, schema.go fills the braces.
--
-- Every branch begins and marks, so these two steps are built for speed (ADR 0056). Each is one statement of plain SQL,
-- which a library runs through a procedure, or prepares. PL/pgSQL handles only the unusual cases. The server
-- looks up every function of a statement each time it runs, so they use few different ones.

-- The general case of enter_branch.
CREATE OR REPLACE FUNCTION concordat.enter_any_branch(run text, timeout integer, lock_timeout integer, independent boolean, participant text)
RETURNS integer LANGUAGE plpgsql AS $$
BEGIN
	IF NOT {lock run} THEN
		RAISE 'concordat: second call to participant %: run % already has a branch in this database, whose work this call could not see. Merge the calls, or declare that they are independent',
			coalesce(participant, (SELECT min(name) FROM concordat.participant)), run USING ERRCODE = 'YC001';
	END IF;
	RETURN pg_catalog.num_nulls({enter},
		{shorten lock_timeout},
		{shorten statement_timeout},
		{shorten idle timeout});
END
$$;

-- Usually the session has no timeouts of its own. The planner inlines this function. num_nulls only makes the server
-- evaluate its arguments; the result means nothing.
CREATE OR REPLACE FUNCTION concordat.enter_branch(run text, timeout integer, lock_timeout integer, independent boolean, participant text)
RETURNS integer LANGUAGE sql AS $$
	SELECT CASE WHEN {lock run}
			AND current_setting('lock_timeout', true) = '0' AND current_setting('statement_timeout', true) = '0'
			AND current_setting('idle_in_transaction_session_timeout', true) = '0'
		THEN pg_catalog.num_nulls({enter},
			set_config('lock_timeout', greatest(lock_timeout, 1)::text, true), set_config('statement_timeout', timeout::text, true),
			set_config('idle_in_transaction_session_timeout', timeout::text, true))
		ELSE concordat.enter_any_branch(run, timeout, lock_timeout, independent, participant) END
$$;

-- A CALL needs no plan, and an assignment costs less than PERFORM.
CREATE OR REPLACE PROCEDURE concordat.begin_branch(run text, timeout integer, lock_timeout integer, independent boolean, participant text)
LANGUAGE plpgsql AS $$
DECLARE
	ignored integer;
BEGIN
	ignored := concordat.enter_branch(run, timeout, lock_timeout, independent, participant);
END
$$;

CREATE OR REPLACE PROCEDURE concordat.limit_lock_wait(lock_timeout integer)
LANGUAGE plpgsql AS $$
DECLARE
	ignored text;
BEGIN
	ignored := {shorten lock_timeout};
END
$$;

-- These two are constant in a session, which never moves to another instance. IMMUTABLE puts their values into the
-- session's plans, so that a branch does not compute them.
CREATE OR REPLACE FUNCTION concordat.instance()
RETURNS text IMMUTABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp LANGUAGE sql AS $$ SELECT {instance} $$;
CREATE OR REPLACE FUNCTION concordat.set_role_privilege()
RETURNS text IMMUTABLE SET search_path = pg_catalog, pg_temp LANGUAGE sql AS $$ SELECT {set role privilege} $$;

-- Whether the prepare would survive a crash and, if replication is synchronous, a failover. The planner inlines it.
CREATE OR REPLACE FUNCTION concordat.is_durable(synchronous boolean) RETURNS boolean STABLE LANGUAGE sql AS $$
	SELECT CASE current_setting('synchronous_commit', true) WHEN 'off' THEN false WHEN 'local' THEN NOT synchronous ELSE true END
$$;

-- How long a service may ask for the outcome of a branch. PL/pgSQL is not inlined, so only watched branches pay for it.
CREATE OR REPLACE FUNCTION concordat.watched_until(receipt text) RETURNS timestamptz SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN clock_timestamp() + (split_part(receipt, ':', 4)::integer + 60000) * interval '1 ms';
END
$$;

-- It returns the receipt PARTICIPANT=ID:RUN:OWNER:TIMEOUT:NONCE, or NULL if the branch only read.
-- It says why a branch cannot take part, or else makes the condition of new_marker true. Only the agent changes the
-- participant's row, in READ COMMITTED, so reading it causes no serialization failure.
CREATE OR REPLACE FUNCTION concordat.name_branch(watched boolean)
RETURNS text SECURITY DEFINER SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	state text := current_setting('concordat.branch', true);
	run text := split_part(state, ' ', 1);
	chosen record;
	ignored text;
BEGIN
	IF coalesce(state, '') = '' THEN
		RAISE 'concordat: this transaction is no branch: the application has sent COMMIT, ROLLBACK or RESET ALL after concordat.begin_branch. Use savepoints instead'
			USING ERRCODE = 'YC003';
	ELSIF watched IS NOT TRUE AND pg_current_xact_id_if_assigned() IS NULL THEN
		RETURN NULL;
	ELSIF NOT (state ~ '^[.]*[A-Za-z0-9_-][A-Za-z0-9._-]*:[A-Za-z0-9]+ [0-9]+( |$)' AND strpos(run, ':') <= 49
			AND length(split_part(run, ':', 2)) BETWEEN 8 AND 15 AND split_part(state, ' ', 2)::integer BETWEEN 1 AND 60000) THEN
		RAISE 'concordat: begin_branch needs ID:RUN, with 1 to 48 of [A-Za-z0-9._-] and 8 to 15 of [A-Za-z0-9], and a timeout of 1 to 60000 ms; got %',
			quote_literal(left(state, 90)) USING ERRCODE = 'invalid_parameter_value';
	END IF;
	SELECT * INTO chosen FROM concordat.participant p WHERE {chosen};
	IF NOT FOUND THEN
		RAISE 'concordat: database % has no %. Its participants are: %. Name one of them in the application, or start ''concordat agent postgres'' for a missing one. Remove an unused one with DELETE FROM concordat.participant WHERE name = ''NAME''',
			current_database(), coalesce('participant ' || nullif(split_part(state, ' ', 3), ''), 'single participant'),
			coalesce((SELECT string_agg(name, ', ' ORDER BY name) FROM concordat.participant), 'none') USING ERRCODE = 'YC002';
	ELSIF chosen.instance <> concordat.instance() THEN
		RAISE 'concordat: the database of participant % was restored, copied or failed over. Check that its data is complete; then run ''concordat participants accept-instance % --reason TEXT''',
			chosen.name, chosen.name USING ERRCODE = 'YC002';
	ELSIF NOT pg_has_role(chosen.agent_role, {preparer}, concordat.set_role_privilege()) THEN
		RAISE 'concordat: the agent of participant % could not settle a branch of this role. As an administrator, run: GRANT % TO %',
			chosen.name, quote_ident({preparer}), quote_ident(chosen.agent_role) USING ERRCODE = 'YC002';
	ELSIF chosen.owner IS NULL THEN
		RAISE 'concordat: the cluster has not accepted participant % yet. Check that its agent runs and is registered; ''concordat doctor'' says what is missing, such as the acceptance of a new incarnation',
			chosen.name USING ERRCODE = 'YC002';
	END IF;
	IF NOT concordat.is_durable(chosen.synchronous) THEN
		ignored := set_config('synchronous_commit', 'on', true);
	END IF;
	RETURN concat(chosen.name, '=', concat_ws(':', run, chosen.owner, {time left}, right(gen_random_uuid()::text, 12)));
END
$$;

-- The general case of new_marker's condition. It returns true or fails. Its message omits the row, which may be another's.
CREATE OR REPLACE FUNCTION concordat.check_marker(participant text, branch text)
RETURNS boolean SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	named text := concordat.name_branch(true);
BEGIN
	IF participant = split_part(named, '=', 1) AND split_part(branch, ':', 3) = split_part(named, ':', 3) THEN
		RETURN true;
	END IF;
	RAISE 'concordat: the receipt is outdated; name_branch now returns %. Run the transaction again', named USING ERRCODE = 'serialization_failure';
END
$$;

-- Applications insert markers through this view. A library may have built the receipt from an earlier one, so the view
-- checks everything again (A1). Prepared branches lock it, so it cannot be replaced: another definition needs another name.
-- pg_has_role is in the select list, because it would fail on another participant's row whose role is gone.
DO $view$
DECLARE
	path text := pg_catalog.current_setting('search_path');
BEGIN
	IF to_regclass('concordat.new_marker') IS NULL THEN
		PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
		CREATE VIEW concordat.new_marker WITH (security_barrier) AS SELECT participant, branch, watched_until FROM concordat.marker
		WHERE CASE WHEN participant = (SELECT CASE WHEN pg_has_role(agent_role, current_user, concordat.set_role_privilege()) THEN name END
				FROM concordat.participant WHERE owner = split_part(branch, ':', 3) AND instance = concordat.instance() AND concordat.is_durable(synchronous)
				AND nullif(current_setting('concordat.branch', true), '') IS NOT NULL)
			THEN true ELSE concordat.check_marker(participant, branch) END
		WITH CHECK OPTION;
		PERFORM set_config('search_path', path, true);
	END IF;
END
$view$;

-- The INSERT may wait while another session extends the table. That is no conflict, so the branch's short lock timeout
-- does not apply.
CREATE OR REPLACE PROCEDURE concordat.mark_branch(receipt text, watched boolean)
SET lock_timeout = '5s' LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO concordat.new_marker
	SELECT split_part(receipt, '=', 1), split_part(receipt, '=', 2), CASE WHEN watched THEN concordat.watched_until(receipt) END;
END
$$;

-- It gives the session prepared statements for begin_branch, and for mark_branch of a branch that is not watched. They
-- cost the server less.
CREATE OR REPLACE PROCEDURE concordat.prepare_statements()
SET lock_timeout = '1s' LANGUAGE plpgsql AS $$
DECLARE
	existing text[] := ARRAY(SELECT name FROM pg_catalog.pg_prepared_statements WHERE from_sql);
BEGIN
	IF 'concordat_begin_branch' <> ALL (existing) THEN
		PREPARE concordat_begin_branch(text, integer, integer, boolean, text) AS SELECT WHERE concordat.enter_branch($1, $2, $3, $4, $5) IS NULL;
	END IF;
	IF 'concordat_mark_branch' <> ALL (existing) THEN
		-- The first SELECT saves the lock timeout and lengthens it. The second runs after the row is written, yields none,
		-- and restores the timeout for deferred constraints. RETURNING would cost more.
		PREPARE concordat_mark_branch(text, text) AS INSERT INTO concordat.new_marker
			SELECT $1, $2 WHERE CASE WHEN set_config('concordat.lock_timeout', current_setting('lock_timeout', true), true) IS NOT NULL
				THEN set_config('lock_timeout', '5000', true) IS NOT NULL END
			UNION ALL
			SELECT NULL, NULL WHERE set_config('lock_timeout', current_setting('concordat.lock_timeout', true), true) IS NULL;
	END IF;
END
$$;

-- The marker is read after the list. Above READ COMMITTED, a SELECT would use a snapshot from before the list, and
-- its predicate lock could fail other branches. The unique index has neither problem.
CREATE OR REPLACE FUNCTION concordat.branch_outcome(branch text)
RETURNS text SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET lock_timeout = '1s' LANGUAGE plpgsql AS $$
BEGIN
	IF EXISTS (SELECT FROM pg_prepared_xact() WHERE gid = branch AND dbid = {this database}) THEN
		RETURN 'prepared';
	ELSIF {read committed} THEN
		RETURN CASE WHEN EXISTS (SELECT FROM concordat.marker m WHERE m.branch = branch_outcome.branch) THEN 'committed' ELSE 'absent' END;
	END IF;
	BEGIN
		INSERT INTO concordat.marker VALUES ('', branch);
		RAISE no_data_found; -- undoes the INSERT
	EXCEPTION
		WHEN unique_violation THEN RETURN 'committed';
		WHEN no_data_found THEN RETURN 'absent';
	END;
END
$$;

GRANT USAGE ON SCHEMA concordat TO PUBLIC;
GRANT EXECUTE ON ALL ROUTINES IN SCHEMA concordat TO PUBLIC;
GRANT SELECT (name) ON concordat.participant TO PUBLIC; -- for the message of YC001
GRANT INSERT ON concordat.new_marker TO PUBLIC;
