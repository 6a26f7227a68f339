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
	SELECT names OPERATOR(pg_catalog.~) '^ *(([a-z_]+_timeout|concordat[.](all|named|deferred)_constraints)( +|$))+$'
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
