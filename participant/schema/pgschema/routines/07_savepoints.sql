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

-- Returns a view, policy, operator or cast through which a plain read can have a side effect other than a write, or NULL.
-- Such an effect is a changed setting, a notification, a logical message or a transaction's lock, and a rollback undoes it
-- without a trace. So only the catalog can tell that it is possible, and only now: an earlier scan may predate a migration.
--
-- The search follows the recorded dependencies, and the names that a function's text calls. Dynamic SQL and code in other
-- procedural languages could do anything, and so count. Functions in C do not, nor do an extension's own views and operators.
-- It prints no definition, because that would wait for locked tables. The block is rolled back, so that the prepared branch
-- keeps no lock on the catalogs.
CREATE OR REPLACE FUNCTION concordat.source_of_side_effects(OUT source text)
SET search_path = pg_catalog, pg_temp SET jit = off LANGUAGE plpgsql AS $$
DECLARE
	first_user_oid CONSTANT oid := 16384;
	builtins CONSTANT text := '(set_config|pg_notify|pg_logical_emit_message|pg_(try_)?advisory_xact_lock(_shared)?|query_to_xml(_and_xmlschema)?)';
	in_text CONSTANT text := '\m' || builtins || '"?\s*\(|\mexecute\M|(^|[;>]|\m(begin|then|else|loop))\s*(set|reset|notify|listen|unlisten|lock)\s';
	in_tree CONSTANT text := (SELECT ':funcid (' || string_agg(oid::text, '|') || ') ' FROM pg_proc WHERE oid < first_user_oid AND proname ~ ('^' || builtins || '\Z'));
BEGIN
	WITH RECURSIVE entry (catalog, id, tree) AS (
		SELECT r.tableoid, r.oid, ev_action::text FROM pg_rewrite r JOIN pg_class c ON c.oid = ev_class
		WHERE r.oid >= first_user_oid AND ev_type = '1' AND relkind = 'v' AND NOT pg_is_other_temp_schema(relnamespace)
			AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'e')
		UNION ALL SELECT p.tableoid, p.oid, polqual::text FROM pg_policy p JOIN pg_class c ON c.oid = polrelid
		WHERE polcmd IN ('r', '*') AND relrowsecurity AND NOT pg_is_other_temp_schema(relnamespace)
		UNION ALL SELECT o.tableoid, o.oid, ':funcid ' || o.code || ' ' FROM (
			SELECT tableoid, oid, oprcode::oid FROM pg_operator WHERE oid >= first_user_oid AND NOT pg_is_other_temp_schema(oprnamespace)
			UNION ALL SELECT tableoid, oid, castfunc FROM pg_cast WHERE oid >= first_user_oid
		) AS o (tableoid, oid, code)
		WHERE NOT EXISTS (SELECT FROM pg_depend WHERE classid = o.tableoid AND objid = o.oid AND deptype = 'e')
	), reached (catalog, id) AS (
		SELECT catalog, id FROM entry
		UNION
		SELECT 'pg_proc'::regclass::oid, callee FROM reached, LATERAL (
			SELECT refobjid FROM pg_depend WHERE classid = catalog AND objid = id AND refclassid = 'pg_proc'::regclass
			UNION ALL
			SELECT callee.oid FROM pg_proc caller, regexp_matches(caller.prosrc, '(?:"([^"]+)"|([\w\x24]+))\s*\(', 'g') AS call,
				LATERAL (SELECT oid FROM pg_proc WHERE proname = coalesce(call[1], lower(call[2] COLLATE "C"))::name AND oid >= first_user_oid
					AND NOT pg_is_other_temp_schema(pronamespace) OFFSET 0) AS callee
			WHERE catalog = 'pg_proc'::regclass AND caller.oid = id
		) AS calls (callee)
	), suspect (catalog, id) AS (
		SELECT catalog, id FROM entry WHERE tree ~ in_tree
		UNION ALL
		SELECT catalog, id FROM reached JOIN pg_proc f ON catalog = f.tableoid AND id = f.oid JOIN pg_language l ON l.oid = prolang
		WHERE CASE WHEN lanname IN ('sql', 'plpgsql')
			-- Comments are removed, but not from strings.
			THEN prosqlbody::text ~ in_tree OR regexp_replace(prosrc, '(''[^''\n]*'')|--[^\n]*|/\*([^*]|\*+[^*/])*\*+/', '\1 ', 'g') COLLATE "C" ~* in_text
			ELSE lanispl
		END
	)
	SELECT coalesce(pg_describe_object('pg_class'::regclass, r.ev_class, 0), pg_describe_object(catalog, id, 0)) INTO source
	FROM (SELECT * FROM suspect LIMIT 1) AS first LEFT JOIN pg_rewrite r ON (r.tableoid, r.oid) = (catalog, id);
	RAISE no_data_found;
EXCEPTION WHEN no_data_found THEN
END
$$;

-- Follows the rollback of a shared savepoint, and returns whether anything in it had written or locked a row. It fails
-- if a read may have had another side effect.
CREATE OR REPLACE FUNCTION concordat.shared_reads_have_written(depth integer)
RETURNS boolean SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	baseline CONSTANT bigint[] := string_to_array(current_setting('concordat.shared_reads', true), ' ');
	source CONSTANT text := concordat.source_of_side_effects();
BEGIN
	IF source IS NOT NULL THEN
		RAISE 'concordat: a read has failed, which undid the reads before it, and those may have had a side effect through %. Run the read that can fail in a local transaction. Or, if that object changes a setting, declare the scope with ''concordat database setup --setting'' [read-with-side-effects]', source
			USING ERRCODE = 'YC005';
	END IF;

	IF baseline[1] = depth THEN -- any other is from an earlier call
		RETURN concordat.take_command_id() > baseline[2] + 1;
	END IF;
	RETURN concordat.savepoint_has_written(depth);
END
$$;
