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
--
-- A setting with a declared scope is one that stored code changes, perhaps behind a view. The reads after that view must see
-- the value that its scope demands, so they cannot share a savepoint. A library assumes that no scope is declared, and passes
-- true. If that is wrong, the error tells it so, and it passes false from then on. Libraries look for the words
-- "settings to compare" in this message, and in that of begin_branch.
CREATE OR REPLACE PROCEDURE concordat.remember_settings(shares_reads boolean)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	listed jsonb;
	has_scopes boolean;
	unused text;
BEGIN
	BEGIN
		SELECT jsonb_object_agg(name, current_setting(name, true)), count(scope) > 0 INTO listed, has_scopes FROM concordat.setting;
	EXCEPTION WHEN insufficient_privilege THEN -- rare, and asking about each name is slower
		SELECT jsonb_object_agg(name, current_setting(name, true)) FILTER (WHERE concordat.may_read(name)), count(scope) > 0
		INTO listed, has_scopes FROM concordat.setting;
	END;

	IF shares_reads AND has_scopes THEN
		RAISE 'concordat: this database has settings to compare that have a declared scope, so reads must not share a savepoint. A library follows that by itself after this error, once for each pool'
			USING ERRCODE = 'YC008';
	END IF;
	unused := set_config('concordat.expected_settings', coalesce(listed, '{}')::text, true);
END
$$;

-- Serves the libraries before revision 7, whose reads always share. shared_reads_have_written and end_shared_reads protect them.
CREATE OR REPLACE PROCEDURE concordat.remember_settings()
LANGUAGE sql AS $$
	CALL concordat.remember_settings(false)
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
			RAISE 'concordat: a view, policy or operator has changed the setting % in a read that shared its savepoint with other reads. Declare its scope: repeat ''concordat database setup'' with --setting %=transaction if the change acts like SET LOCAL, or =session if it acts like SET [read-with-side-effects]',
				changed, concordat.quote_for_shell(changed)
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
	IF names ~ 'concordat[.](all|named|deferred)_constraints' THEN
		present := set_config('concordat.has_set_constraints', 'on', true);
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
		CALL concordat.commit_triggers(situation, caller_path, false);
	END IF;
	IF commits AND current_setting('concordat.has_set_constraints', true) <> '' THEN
		CALL concordat.restore_constraints(caller_path);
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
