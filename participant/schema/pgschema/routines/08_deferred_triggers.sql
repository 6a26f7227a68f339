-- PostgreSQL runs deferred triggers when the branch ends. By then, the tenant or role of the application's transaction may
-- be gone, and a trigger under row-level security would see other rows. The routines below run the triggers earlier, and
-- those of the next file decide when. They name each constraint trigger in SET CONSTRAINTS. Foreign keys and unique
-- constraints depend on no setting, and stay deferred.
--
-- They keep their state in three settings of the branch. A rollback restores it, and also makes the triggers pending again.
--
--   concordat.trigger_tables   {"OID": "changes", ...} of the tables whose triggers have run. It is empty until a routine
--                              has dealt with the transactions that committed before the branch tracked settings
--   concordat.blocked_trigger  a trigger that had to stay pending, and why. No setting may change after that
--   concordat.has_set_constraints  the open transaction has sent SET CONSTRAINTS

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
	PERFORM pg_catalog.set_config('lock_timeout', own_timeout, true) WHERE pg_catalog.current_setting('concordat.own_lock_timeout', true) OPERATOR(pg_catalog.<>) '';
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

-- Follows the commit of a transaction that has sent SET CONSTRAINTS, which outlasts the release of a savepoint. It returns
-- every constraint to its initial mode. Those that are initially immediate are checked now, as they would be by a COMMIT.
CREATE OR REPLACE PROCEDURE concordat.restore_constraints(caller_path text)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	immediate text[];
BEGIN
	BEGIN
		-- SET CONSTRAINTS gives all constraints of one name the same mode, and cannot name those of a closed schema.
		SELECT array_agg(name) INTO immediate FROM (
			SELECT format('%s.%I', connamespace::regnamespace, conname) FROM pg_constraint
			WHERE condeferrable AND connamespace <> 'concordat'::regnamespace AND has_schema_privilege(connamespace, 'USAGE') AND NOT pg_is_other_temp_schema(connamespace)
			GROUP BY connamespace, conname HAVING NOT bool_or(condeferred)) AS constraints (name);
		RAISE no_data_found; -- so that the prepared branch keeps no lock on the catalogs
	EXCEPTION WHEN no_data_found THEN
	END;

	SET CONSTRAINTS ALL DEFERRED;
	IF immediate IS NOT NULL THEN
		CALL concordat.make_immediate(immediate, caller_path);
	END IF;
	PERFORM set_config('concordat.has_set_constraints', '', true);
END
$$;
