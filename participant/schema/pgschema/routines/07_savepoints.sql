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
