-- The functions and procedures that applications call (sdk/README.md). They keep their state in the transaction, so
-- they work through a pooler in transaction mode. SECURITY DEFINER lets one use the tables, to which applications have
-- no access. The agent replaces them when it starts, if a body differs.
--
-- Every branch calls begin_branch and mark_branch, so they are built for speed (ADR 0056). They are procedures, because a
-- CALL needs no plan. PL/pgSQL sets up each expression again in every transaction, so their usual path has few
-- statements, and assigns to the variable ignored instead of using PERFORM.

-- The first case is the usual one: the session has no timeouts of its own. It is one expression, and avoids concat, which
-- looks up the type of each argument. num_nulls only makes the server evaluate its arguments.
CREATE OR REPLACE PROCEDURE concordat.begin_branch(run text, timeout integer, lock_timeout integer, independent boolean, participant text)
LANGUAGE plpgsql AS $$
DECLARE
	ignored text;
BEGIN
	IF (CASE WHEN {lock run}
			AND current_setting('lock_timeout') = '0' AND current_setting('statement_timeout') = '0' AND current_setting('idle_in_transaction_session_timeout') = '0'
		THEN num_nulls({enter},
			set_config('lock_timeout', greatest(lock_timeout, 1)::text, true), set_config('statement_timeout', timeout::text, true),
			set_config('idle_in_transaction_session_timeout', timeout::text, true)) IS NOT NULL END) THEN
		RETURN;
	ELSIF NOT {lock run} THEN
		RAISE 'concordat: second call to participant %: run % already has a branch in this database, whose work this call could not see. Merge the calls, or declare that they are independent',
			coalesce(participant, (SELECT min(name) FROM concordat.participant)), run USING ERRCODE = 'YC001';
	END IF;
	ignored := concat({enter},
		{shorten lock_timeout},
		{shorten statement_timeout},
		{shorten idle timeout});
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

-- It says why a branch cannot take part, or else makes the conditions of mark_branch true. Only the agent changes the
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
	ELSIF chosen.instance <> {instance} THEN
		RAISE 'concordat: the database of participant % was restored, copied or failed over. Check that its data is complete; then run ''concordat participants accept-instance % --reason TEXT''',
			chosen.name, chosen.name USING ERRCODE = 'YC002';
	ELSIF NOT {agent can settle} THEN
		RAISE 'concordat: the agent of participant % could not settle a branch of this role. As an administrator, run: GRANT % TO %',
			chosen.name, quote_ident({preparer}), quote_ident(chosen.agent_role) USING ERRCODE = 'YC002';
	ELSIF chosen.owner IS NULL THEN
		RAISE 'concordat: the cluster has not accepted participant % yet. Check that its agent runs and is registered; ''concordat doctor'' says what is missing, such as the acceptance of a new incarnation',
			chosen.name USING ERRCODE = 'YC002';
	END IF;
	IF current_setting('synchronous_commit') = 'off' OR current_setting('synchronous_commit') = 'local' AND chosen.synchronous THEN
		ignored := set_config('synchronous_commit', 'on', true);
	END IF;
	ignored := set_config('concordat.checked', {checked for chosen}, false);
	RETURN concat(chosen.name, '=', concat_ws(':', run, chosen.owner, {time left}, right(gen_random_uuid()::text, 12)));
END
$$;

-- A library may have built the receipt from an earlier one, so the INSERT checks everything again (A1). It may wait
-- while another session extends the table. That is no conflict, so the branch's short lock timeout does not apply.
CREATE OR REPLACE PROCEDURE concordat.mark_branch(receipt text, watched boolean)
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s' LANGUAGE plpgsql AS $$
DECLARE
	named text;
	watched_until timestamptz;
BEGIN
	IF watched THEN
		watched_until := clock_timestamp() + (split_part(receipt, ':', 4)::integer + 60000) * interval '1 ms';
	END IF;
	LOOP
		INSERT INTO concordat.marker SELECT name, split_part(receipt, '=', 2), watched_until FROM concordat.participant p
		WHERE owner = split_part(receipt, ':', 3) AND current_setting('concordat.checked', true) = {checked for p}
			AND current_setting('concordat.branch', true) <> '' AND pg_has_role(agent_role, {preparer}, 'MEMBER');
		EXIT WHEN FOUND;
		IF named IS NOT NULL THEN
			RAISE 'concordat: the receipt % is outdated; name_branch now returns %. Run the transaction again', receipt, named USING ERRCODE = 'serialization_failure';
		END IF;
		named := concordat.name_branch(true);
	END LOOP;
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
