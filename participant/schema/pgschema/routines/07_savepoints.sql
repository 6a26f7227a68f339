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

-- Returns the tables and views that SQL text may name, in any schema. It takes every word and whatever stands between two
-- double quotes, so that a string or a comment cannot hide a name. If the text is unknown, or may have escapes in a name,
-- the result is all of them.
CREATE OR REPLACE FUNCTION concordat.relations_in(code text)
RETURNS SETOF oid STABLE SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF code IS NULL OR code ~* 'u&"' THEN
		RETURN QUERY SELECT oid FROM pg_class WHERE relkind = 'v' OR relrowsecurity;
		RETURN;
	END IF;

	RETURN QUERY SELECT c.oid FROM (
		SELECT word::name FROM regexp_split_to_table(lower(code COLLATE "C"), '[\x01-\x23\x25-\x2f\x3a-\x40\x5b-\x5e\x60\x7b-\x7f]+') AS word
		UNION SELECT piece::name FROM string_to_table(code, '"') AS piece
	) AS names (name), LATERAL (SELECT oid FROM pg_class WHERE relname = name AND (relkind = 'v' OR relrowsecurity) OFFSET 0) AS c;

	IF strpos(code, '""') > 0 THEN
		RETURN QUERY SELECT oid FROM pg_class WHERE strpos(relname, '"') > 0;
	END IF;
END
$$;

-- Returns an object through which plain reads with this text can have a side effect other than a write, or NULL. Such an
-- effect is a changed setting, a notification, a logical message or a transaction's lock, and a rollback undoes it without
-- a trace. So only the catalog can tell that it is possible, and only now: an earlier scan may predate a migration.
--
-- The search starts from the views and policies of what the reads name, and from the database's own operators and casts. It
-- follows the recorded dependencies, and the names in a function's text. Dynamic SQL and code in other procedural languages
-- could do anything, and so count. Functions in C do not, nor do an extension's own views and operators.
--
-- It prints no definition, because that would wait for locked tables. The block is rolled back, so that the prepared branch
-- keeps no lock on the catalogs.
CREATE OR REPLACE FUNCTION concordat.source_of_side_effects(reads text, OUT source text)
SET search_path = pg_catalog, pg_temp SET jit = off SET enable_seqscan = off SET enable_hashjoin = off SET enable_mergejoin = off LANGUAGE plpgsql AS $$
DECLARE
	first_user_oid CONSTANT oid := 16384;
	builtins CONSTANT name[] := '{set_config, pg_notify, pg_logical_emit_message, query_to_xml, query_to_xml_and_xmlschema,
		pg_advisory_xact_lock, pg_advisory_xact_lock_shared, pg_try_advisory_xact_lock, pg_try_advisory_xact_lock_shared}';
	in_text CONSTANT text := '\m(' || array_to_string(builtins, '|') || ')"?\s*\(|\mexecute\M|(^|[;>]|\m(begin|then|else|loop))\s*(set|reset|notify|listen|unlisten|lock)\s';
	builtin_ids CONSTANT oid[] := ARRAY(SELECT oid FROM pg_proc WHERE proname = ANY (builtins) AND pronamespace = 'pg_catalog'::regnamespace);
	in_tree CONSTANT text := ':funcid (' || array_to_string(builtin_ids, '|') || ') ';
BEGIN
	WITH RECURSIVE reached (catalog, id) AS (
		SELECT 'pg_class'::regclass::oid, id FROM concordat.relations_in(reads) AS id
		UNION
		SELECT 'pg_proc'::regclass::oid, code FROM (
			SELECT tableoid, oid, oprcode::oid FROM pg_operator WHERE oid >= first_user_oid AND NOT pg_is_other_temp_schema(oprnamespace)
			UNION ALL SELECT tableoid, oid, castfunc FROM pg_cast WHERE oid >= first_user_oid
		) AS own (catalog, id, code)
		WHERE NOT EXISTS (SELECT FROM pg_depend WHERE classid = catalog AND objid = id AND deptype = 'e')
		UNION
		SELECT next.* FROM reached, LATERAL (
			SELECT r.tableoid, r.oid FROM pg_class c JOIN pg_rewrite r ON ev_class = c.oid AND ev_type = '1'
			WHERE catalog = 'pg_class'::regclass AND c.oid = id AND id >= first_user_oid AND relkind = 'v' AND NOT pg_is_other_temp_schema(relnamespace)
				AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = catalog AND objid = id AND deptype = 'e')
			UNION ALL
			SELECT p.tableoid, p.oid FROM pg_class c JOIN pg_policy p ON polrelid = c.oid AND polcmd IN ('r', '*')
			WHERE catalog = 'pg_class'::regclass AND c.oid = id AND relrowsecurity AND NOT pg_is_other_temp_schema(relnamespace)
			UNION ALL
			SELECT refclassid, refobjid FROM pg_depend
			WHERE catalog <> 'pg_class'::regclass AND classid = catalog AND objid = id AND refclassid IN ('pg_proc'::regclass, 'pg_class'::regclass)
			UNION ALL
			SELECT 'pg_class'::regclass, relation FROM pg_proc f, concordat.relations_in(prosrc) AS relation
			WHERE catalog = 'pg_proc'::regclass AND f.oid = id
			UNION ALL
			SELECT 'pg_proc'::regclass, callee.oid FROM pg_proc f, regexp_matches(prosrc, '(?:"([^"]+)"|([\w\x24]+))\s*\(', 'g') AS call,
				LATERAL (SELECT oid FROM pg_proc WHERE proname = coalesce(call[1], lower(call[2] COLLATE "C"))::name AND oid >= first_user_oid
					AND NOT pg_is_other_temp_schema(pronamespace) OFFSET 0) AS callee
			WHERE catalog = 'pg_proc'::regclass AND f.oid = id
		) AS next
	)
	SELECT coalesce(pg_describe_object('pg_class'::regclass, (SELECT ev_class FROM pg_rewrite WHERE tableoid = catalog AND oid = id), 0), pg_describe_object(catalog, id, 0))
	INTO source FROM reached
	WHERE CASE catalog
		WHEN 'pg_rewrite'::regclass THEN (SELECT ev_action::text ~ in_tree FROM pg_rewrite WHERE oid = id)
		WHEN 'pg_policy'::regclass THEN (SELECT polqual::text ~ in_tree FROM pg_policy WHERE oid = id)
		WHEN 'pg_proc'::regclass THEN (
			SELECT CASE WHEN id < first_user_oid THEN id = ANY (builtin_ids)
				WHEN lanname IN ('sql', 'plpgsql') -- comments are removed, but not from strings
				THEN prosqlbody::text ~ in_tree OR regexp_replace(prosrc, '(''[^''\n]*'')|--[^\n]*|/\*([^*]|\*+[^*/])*\*+/', '\1 ', 'g') COLLATE "C" ~* in_text
				ELSE lanispl
			END FROM pg_proc f JOIN pg_language l ON l.oid = prolang WHERE f.oid = id)
	END
	LIMIT 1;
	RAISE no_data_found;
EXCEPTION WHEN no_data_found THEN
END
$$;

-- Follows the rollback of a shared savepoint, and returns whether anything in it had written or locked a row. It fails
-- if a read may have had another side effect. reads is the text of the undone reads, as UTF-8 in hexadecimal.
CREATE OR REPLACE FUNCTION concordat.shared_reads_have_written(depth integer, reads text)
RETURNS boolean SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	baseline CONSTANT bigint[] := string_to_array(current_setting('concordat.shared_reads', true), ' ');
	source CONSTANT text := concordat.source_of_side_effects(convert_from(decode(reads, 'hex'), 'UTF8'));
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

-- Serves the libraries before revision 7, whose reads may have named anything.
CREATE OR REPLACE FUNCTION concordat.shared_reads_have_written(depth integer)
RETURNS boolean LANGUAGE sql AS $$
	SELECT concordat.shared_reads_have_written(depth, NULL)
$$;

-- Precedes a query that must not write in the current savepoint, which the library will roll back. A handler could hide
-- the error of a read-only savepoint, so this only notes how many savepoints have written, for check_no_writes.
CREATE OR REPLACE PROCEDURE concordat.forbid_writes()
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	PERFORM set_config('concordat.writers', count(*)::text, true) FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid';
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
