-- Whether a read could return other rows once the open transactions have committed. docs/design/libraries/reads.md has
-- the rules. The routines run the application's query with the privileges of their caller, and roll back all that it does.
--
--   concordat.changed_rows  " TABLE/PARTITION/CTID" for each row of the query that an open transaction has changed or locked

-- Returns the tables and views that these names denote for the caller. If names is NULL, it takes those of the query.
CREATE OR REPLACE FUNCTION concordat.tables_named(names text[], query text, caller_path text)
RETURNS oid[] SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	part CONSTANT text := '(?:"(?:[^"]|"")+"|[[:alpha:]_][\w$]*)';
	name text;
	tables oid[] := '{}';
BEGIN
	IF names IS NULL THEN
		names := ARRAY(SELECT DISTINCT m[1] FROM regexp_matches(query, '\m(?:from|join)\M[\s(]*(?:only\s+)?(' || part || '(?:\.' || part || ')?)', 'gi') AS m);
	END IF;

	name := set_config('search_path', caller_path, true); -- so the rest qualifies every name
	FOREACH name IN ARRAY names LOOP
		tables := pg_catalog.array_append(tables, pg_catalog.to_regclass(name)::pg_catalog.oid);
	END LOOP;
	RETURN tables;
EXCEPTION WHEN insufficient_privilege OR invalid_name OR syntax_error OR feature_not_supported THEN
	RETURN tables;
END
$$;

-- Whether a transaction is open or prepared. A row shows only 32 bits of its id, and the same bits may be a multixact's.
CREATE OR REPLACE FUNCTION concordat.is_in_progress(id xid)
RETURNS boolean SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	near CONSTANT bigint := pg_snapshot_xmax(pg_current_snapshot())::text::bigint;
	full_id CONSTANT bigint := near + (id::text::bigint - near)::bit(32)::integer;
BEGIN
	RETURN full_id > 0 AND pg_xact_status(full_id::text::xid8) IS NOT DISTINCT FROM 'in progress';
EXCEPTION WHEN invalid_parameter_value THEN -- no transaction has had that id yet
	RETURN false;
END
$$;

-- The same for a multixact, by which several transactions share a row.
CREATE OR REPLACE FUNCTION concordat.has_update_in_progress(id xid, partition oid)
RETURNS boolean SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF mxid_age(id) NOT BETWEEN 1 AND mxid_age((SELECT relminmxid FROM pg_class WHERE oid = partition)) THEN
		RETURN false;
	END IF;
	RETURN EXISTS (SELECT FROM pg_get_multixact_members(id) WHERE mode LIKE '%upd' AND concordat.is_in_progress(xid));
END
$$;

-- Notes a row if an open transaction has changed or locked it, and ends a probe that takes too long.
CREATE OR REPLACE FUNCTION concordat.note_row(parent oid, partition oid, place tid, changer xid, deadline timestamptz)
RETURNS boolean STABLE SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	unused text;
BEGIN
	IF clock_timestamp() >= deadline THEN
		RAISE program_limit_exceeded;
	END IF;

	IF concordat.is_in_progress(changer) OR concordat.has_update_in_progress(changer, partition) THEN
		unused := set_config('concordat.changed_rows', concat(current_setting('concordat.changed_rows'), ' ', parent, '/', partition, '/', place), true);
	END IF;
	RETURN true;
END
$$;

-- The filter that a probe adds to each table. Its low cost makes it the first, so that it also sees a row that the query
-- rejects now but may accept later. horizon is the age of the oldest open transaction, and an id with a negative age is no
-- multixact. A SET clause would make each row several times as expensive, so it qualifies every name.
CREATE OR REPLACE FUNCTION concordat.visit_row(parent oid, partition oid, place tid, changer xid, horizon integer, deadline timestamptz)
RETURNS boolean STABLE COST 0.001 LANGUAGE plpgsql AS $$
BEGIN
	RETURN pg_catalog.int4gt(pg_catalog.age(changer), horizon)
			AND (pg_catalog.xideqint4(changer, 0) OR pg_catalog.int4le(pg_catalog.mxid_age(changer), 0))
			AND pg_catalog.timestamptz_lt(pg_catalog.clock_timestamp(), deadline)
		OR concordat.note_row(parent, partition, place, changer, deadline);
END
$$;

-- Whether another transaction has changed a row that note_row has noted. A row does not show whether it was only locked,
-- nor whether that was in a savepoint of this transaction. Trying to lock it tells, but needs a transaction id.
CREATE OR REPLACE FUNCTION concordat.is_changed_by_another(partition regclass, place tid, OUT is_changed boolean)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	is_changed := true;
	IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
		EXECUTE format('SELECT count(*) = 0 FROM (SELECT FROM ONLY %s WHERE ctid = $1 FOR SHARE SKIP LOCKED) AS locked', partition) INTO is_changed USING place;
		RAISE no_data_found;
	END IF;
EXCEPTION WHEN OTHERS THEN
END
$$;

-- Whether a plan uses an index only to look up whole unique keys.
CREATE OR REPLACE FUNCTION concordat.looks_up_keys(plan jsonb, index oid)
RETURNS boolean SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN (
		SELECT bool_and(indisunique AND indimmediate AND condition !~ '[<>]| (ANY|IS) ' AND cardinality(string_to_array(condition, ' = ')) > indnkeyatts)
		FROM pg_index JOIN pg_class c ON c.oid = indexrelid,
			jsonb_path_query(plan, 'strict $.** ? (@."Index Name" == $name)', jsonb_build_object('name', relname)) AS scan,
			regexp_replace(coalesce(scan ->> 'Index Cond', ''), '''[^'']*''|"[^"]*"', '', 'g') AS condition
		WHERE indexrelid = index
	) IS TRUE;
END
$$;

-- Prepares and runs a query with the caller's search path, and undoes all its effects except those on the statistics.
-- changed_rows is NULL if the query has failed.
CREATE OR REPLACE FUNCTION concordat.probe(query text, parameters text[], caller_path text, explains boolean, OUT changed_rows text, OUT plan jsonb)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	preparation CONSTANT text := 'PREPARE concordat_probe AS ' || query;
	execution text;
	parameter text;
	unused text;
BEGIN
	FOREACH parameter IN ARRAY parameters LOOP
		execution := concat_ws(', ', execution, quote_nullable(parameter));
	END LOOP;
	execution := concat('EXECUTE concordat_probe', '(' || execution || ')');

	BEGIN
		-- Only a plain index scan in this process counts its entries and its rows alike.
		unused := concat(set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true), set_config('jit', 'off', true),
			set_config('max_parallel_workers_per_gather', '0', true), set_config('plan_cache_mode', 'force_custom_plan', true),
			set_config('concordat.changed_rows', '', true),
			set_config('transaction_read_only', 'on', true), set_config('search_path', caller_path, true)); -- so the block qualifies every name
		EXECUTE preparation;
		IF explains THEN
			EXECUTE pg_catalog.textcat('EXPLAIN (ANALYZE, TIMING OFF, FORMAT JSON) ', execution) INTO plan;
		ELSE
			EXECUTE execution;
		END IF;
		DEALLOCATE concordat_probe;
		changed_rows := pg_catalog.current_setting('concordat.changed_rows');
		RAISE SQLSTATE 'YC000';
	EXCEPTION
		WHEN SQLSTATE 'YC000' THEN
		WHEN OTHERS OR query_canceled THEN
			IF EXISTS (SELECT FROM pg_prepared_statements WHERE name = 'concordat_probe') THEN -- no rollback removes it
				DEALLOCATE concordat_probe;
			END IF;
			IF SQLSTATE IN ('57014', '55P03', '40P01') THEN -- the read itself would have been canceled, or have waited for the lock
				RAISE;
			END IF;
	END;
END
$$;

-- Returns the tables in which the query has met a row that is being changed, and those in which it may have missed a new
-- one. Without is_thorough, it is faster and may return more.
CREATE OR REPLACE FUNCTION concordat.stale_tables(query text, parameters text[], tables oid[], caller_path text, is_thorough boolean, OUT changed oid[], OUT suspect oid[])
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	t record;
	substitutes text;
	before record;
	result record;
BEGIN
	changed := '{}';
	suspect := tables;
	IF query IS NULL OR parameters IS NULL OR NOT current_setting('track_counts')::boolean THEN
		RETURN;
	END IF;

	-- A common table expression hides the table of its name, unless that is qualified.
	FOR t IN SELECT oid, relname, relkind, relnamespace::regnamespace::text AS schema FROM pg_class WHERE oid = ANY (tables) LOOP
		IF t.relkind NOT IN ('r', 'p') THEN -- the rows of a view have no xmax
			RETURN;
		END IF;
		IF strpos(lower(query), lower(btrim(t.schema, '"'))) > 0 THEN
			query := regexp_replace(query, format('(?<![\w"])("?)%s\1\s*\.\s*(?="?%s(?!\w))',
				regexp_replace(btrim(t.schema, '"'), '\W', '\\\&', 'g'), regexp_replace(t.relname, '\W', '\\\&', 'g')), '', 'gi');
		END IF;
		substitutes := concat_ws(', ', substitutes, format('%1$I AS NOT MATERIALIZED (SELECT * FROM %2$s.%1$I WHERE concordat.visit_row(%3$L, tableoid, ctid, xmax, %4$s, %5$L))',
			t.relname, t.schema, t.oid, age(pg_snapshot_xmin(pg_current_snapshot())::xid),
			to_json(clock_timestamp() + CASE WHEN is_thorough THEN interval '200 ms' ELSE interval '10 ms' END) #>> '{}')); -- whatever the DateStyle
	END LOOP;

	-- A sequential scan does not count the rows that it cannot see. An index scan counts their entries.
	WITH RECURSIVE parts (parent, id) AS (
		SELECT id, id FROM unnest(tables) AS id UNION ALL SELECT parent, inhrelid FROM parts JOIN pg_inherits ON inhparent = id
	), scanned (parent, id, is_index) AS (
		SELECT parent, id, false FROM parts UNION ALL SELECT parent, indexrelid, true FROM parts JOIN pg_index ON indrelid = id
	)
	SELECT array_agg(parent) AS parents, array_agg(id) AS ids, array_agg(is_index) AS are_indexes, array_agg(pg_stat_get_xact_numscans(id)) AS scans,
		array_agg(pg_stat_get_xact_tuples_returned(id)) AS entries, array_agg(pg_stat_get_xact_tuples_fetched(id)) AS rows
	INTO before FROM scanned;

	result := concordat.probe(format(E'WITH %s SELECT pg_catalog.count(q.*) FROM (%s\n) AS q', substitutes, query), parameters, caller_path, is_thorough);
	IF result.changed_rows IS NULL THEN
		RETURN;
	END IF;

	suspect := ARRAY(
		SELECT parent FROM unnest(before.parents, before.ids, before.are_indexes, before.scans, before.entries, before.rows) AS b (parent, id, is_index, scans, entries, rows)
		WHERE CASE WHEN NOT is_index THEN pg_stat_get_xact_numscans(id) > scans
			WHEN pg_stat_get_xact_tuples_returned(id) - entries = pg_stat_get_xact_tuples_fetched(id) - rows THEN false
			-- If each lookup of a unique key has found its row, the other entries are other versions of that row.
			WHEN is_thorough AND pg_stat_get_xact_tuples_fetched(id) - rows >= pg_stat_get_xact_numscans(id) - scans THEN NOT concordat.looks_up_keys(result.plan, id)
			ELSE true
		END);
	IF result.changed_rows <> '' THEN
		changed := ARRAY(
			SELECT DISTINCT split_part(noted, '/', 1)::oid FROM string_to_table(ltrim(result.changed_rows), ' ') AS noted
			WHERE CASE WHEN is_thorough THEN concordat.is_changed_by_another(split_part(noted, '/', 2)::oid, split_part(noted, '/', 3)::tid) ELSE true END);
	END IF;
END
$$;
