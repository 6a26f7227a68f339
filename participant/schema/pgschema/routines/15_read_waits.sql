-- A read that decides a write waits for the undecided branches that may have changed its result. It sleeps instead of
-- waiting for a lock, so it blocks nobody, and no agent ends its session. pg_locks identifies each transaction by its
-- virtual id, which a prepared one keeps.

-- The first half of the key of the lock by which a reader shows whom it waits for: "cona" in ASCII.
CREATE OR REPLACE FUNCTION concordat.reader_lock()
RETURNS integer IMMUTABLE LANGUAGE sql AS 'SELECT 1668247137';

-- Lists the branches of other runs that have written to these tables, or are about to. is_queued means that the branch is
-- waiting for a row of that table.
CREATE OR REPLACE FUNCTION concordat.writers_of(tables oid[])
RETURNS TABLE (branch text, written oid, is_queued boolean) SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	own_run CONSTANT oid := (concordat.lock_key(nullif(split_part(current_setting('concordat.branch', true), ' ', 1), '')) >> 32)::integer;
BEGIN
	RETURN QUERY
	WITH RECURSIVE parts (parent, id) AS (
		SELECT id, id FROM unnest(tables) AS id UNION ALL SELECT parent, inhrelid FROM parts JOIN pg_inherits ON inhparent = id
	), locks AS MATERIALIZED (
		SELECT virtualtransaction, locktype, relation, mode, classid, objid, objsubid, granted FROM pg_locks
		WHERE pid IS DISTINCT FROM pg_backend_pid() AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
	)
	SELECT virtualtransaction, parent, bool_or(locktype = 'tuple') FROM locks JOIN parts ON id = relation
	WHERE virtualtransaction IN (SELECT virtualtransaction FROM locks WHERE classid = concordat.run_lock() AND objsubid = 2 AND objid IS DISTINCT FROM own_run)
	GROUP BY 1, 2 HAVING bool_or(mode = 'RowExclusiveLock' AND granted);
END
$$;

-- Returns those of these branches that cannot end before this transaction, because they wait for it, perhaps through
-- others. If a cycle has several readers, only the one with the highest process id gives up.
CREATE OR REPLACE FUNCTION concordat.blocked_by_reader(branches text[])
RETURNS text[] SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN ARRAY(
		WITH RECURSIVE locks AS MATERIALIZED (
			SELECT pid, virtualtransaction, locktype, classid, objid, objsubid, granted FROM pg_locks WHERE pid IS NOT NULL
		), edges (waiter, blocker, is_read) AS MATERIALIZED (
			SELECT pid, unnest(pg_blocking_pids(pid)), false FROM locks WHERE NOT granted
			UNION ALL
			SELECT reader.pid, writer.pid, true FROM locks reader JOIN locks writer ON hashtext(writer.virtualtransaction)::oid = reader.objid
			WHERE reader.classid = concordat.reader_lock() AND reader.objsubid = 2 AND writer.classid = concordat.run_lock()
		), blocked (pid) AS (
			VALUES (pg_backend_pid())
			UNION SELECT waiter FROM edges JOIN blocked ON blocker = pid WHERE NOT is_read OR waiter < pg_backend_pid()
		)
		SELECT DISTINCT virtualtransaction FROM locks JOIN blocked USING (pid) WHERE virtualtransaction = ANY (branches));
END
$$;

-- Sleeps for a moment, unless all these branches are blocked by this transaction. Returns those that are.
CREATE OR REPLACE FUNCTION concordat.pause_for(branches text[], pause interval, OUT blocked text[])
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_try_advisory_xact_lock_shared(concordat.reader_lock(), hashtext(branch)) FROM unnest(branches) AS branch;
	blocked := concordat.blocked_by_reader(branches);
	IF NOT blocked @> branches THEN
		PERFORM pg_sleep_for(pause);
	END IF;
	RAISE no_data_found; -- releases the locks
EXCEPTION WHEN no_data_found THEN
END
$$;

-- Waits for the branches that have written to the tables by now, for as long as the query's result may be stale. Returns
-- those that are still undecided.
CREATE OR REPLACE FUNCTION concordat.wait_while_stale(query text, parameters text[], tables oid[], limit_ms integer, skipped text[], caller_path text)
RETURNS TABLE (branch text, written oid) SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	started CONSTANT timestamptz := clock_timestamp();
	-- The application's statement timeout is meant for its own statements.
	deadline CONSTANT timestamptz := started + least(limit_ms * interval '1 ms', nullif(current_setting('statement_timeout'), '0')::interval / 2);
	writers record;
	earlier text[];
	stale record;
	awaited text[];
	blocked text[] := '{}';
BEGIN
	LOOP
		SELECT array_agg(w.branch) AS branches, array_agg(w.written) AS tables, array_agg(is_queued) AS are_queued INTO writers
		FROM concordat.writers_of(tables) w WHERE (w.branch = ANY (skipped)) IS NOT TRUE AND (earlier IS NULL OR w.branch = ANY (earlier));
		IF writers.branches IS NULL THEN
			RETURN;
		ELSIF (earlier <@ writers.branches) IS NOT TRUE THEN -- the result changes only when a writer ends
			stale := concordat.stale_tables(query, parameters, tables, caller_path, true);
		END IF;
		earlier := writers.branches;

		awaited := ARRAY(SELECT w.branch FROM unnest(writers.branches, writers.tables) AS w (branch, written) WHERE w.written = ANY (stale.changed || stale.suspect));
		blocked := concordat.pause_for(awaited, least(interval '2 ms' + (clock_timestamp() - started) / 10, interval '50 ms', deadline - clock_timestamp()));
		EXIT WHEN blocked @> awaited OR clock_timestamp() >= deadline;
	END LOOP;

	-- A branch that queues behind this one for a row has locked the table even if it has written nothing, and a read that
	-- fails on its data returns no rows. Without other evidence, neither is a reason to refuse a write.
	RETURN QUERY SELECT w.branch, w.written FROM concordat.writers_of(tables) w WHERE w.branch = ANY (awaited)
		AND (w.written = ANY (stale.changed) OR w.written = ANY (stale.suspect) AND (stale.fails_on_data OR is_queued AND w.branch = ANY (blocked)) IS NOT TRUE);
END
$$;

-- Precedes a read that may decide a write to one of these tables, which are named as the caller would name them. NULL stands
-- for all tables of the query. Waits for at most limit_ms, and not for the skipped branches, which an earlier call has
-- returned. Returns the writers that are still undecided.
CREATE OR REPLACE FUNCTION concordat.await_writers(query text, parameters text[], tables text[], limit_ms integer, skipped text[],
	caller_path text DEFAULT pg_catalog.current_setting('search_path'))
RETURNS TABLE (branch text, table_name text) SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan SET jit = off
-- Only a plain index scan in this process counts its entries and its rows alike.
SET enable_seqscan = off SET enable_bitmapscan = off SET max_parallel_workers_per_gather = 0
LANGUAGE plpgsql AS $$
DECLARE
	ids oid[];
	stale record;
	branches text[];
	names text[];
BEGIN
	-- Waiting cannot refresh a snapshot that exists already, and a standby does not list the primary's locks.
	IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') OR pg_is_in_recovery() THEN
		RETURN;
	END IF;

	BEGIN
		ids := concordat.tables_named(tables, query, caller_path);
		IF ids <> '{}' THEN
			stale := concordat.stale_tables(query, parameters, ids, caller_path, false);
			IF stale.changed || stale.suspect <> '{}' THEN
				SELECT array_agg(w.branch), array_agg(relname::text) INTO branches, names
				FROM concordat.wait_while_stale(query, parameters, ids, limit_ms, skipped, caller_path) w JOIN pg_class c ON c.oid = written;
			END IF;
		END IF;
		RAISE SQLSTATE 'YC000'; -- so that the prepared branch keeps no lock on the catalogs
	EXCEPTION WHEN SQLSTATE 'YC000' THEN
	END;

	IF branches IS NOT NULL THEN
		RETURN QUERY SELECT * FROM unnest(branches, names);
	END IF;
END
$$;
