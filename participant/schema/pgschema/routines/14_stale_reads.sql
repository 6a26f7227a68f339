-- Whether a read could return other rows once the open transactions have committed. docs/design/libraries/reads.md has
-- the rules. The routines run the application's query with the privileges of their caller, and roll back all that it does.
--
--   concordat.changed_rows  " TABLE/PARTITION/CTID" for each row of the query that an open transaction has changed or locked,
--                           or '' if the probe stops at the first

-- Returns the application's tables and views that these names denote for the caller. If names is NULL, it takes those of
-- the query.
CREATE OR REPLACE FUNCTION concordat.tables_named(names text[], query text, caller_path text)
RETURNS oid[] SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	part CONSTANT text := '(?:"(?:[^"]|"")+"|[[:alpha:]_][\w$]*)';
	name text;
	id oid;
	tables oid[] := '{}';
BEGIN
	IF names IS NULL THEN
		names := ARRAY(SELECT DISTINCT m[1] FROM regexp_matches(query, '\m(?:from|join)\M[\s(]*(?:only\s+)?(' || part || '(?:\.' || part || ')?)', 'gi') AS m);
	END IF;

	name := set_config('search_path', caller_path, true); -- so the rest qualifies every name
	FOREACH name IN ARRAY names LOOP
		id := pg_catalog.to_regclass(name);
		IF pg_catalog.oidge(id, 16384) AND id OPERATOR(pg_catalog.<>) ALL (tables) THEN
			tables := pg_catalog.array_append(tables, id);
		END IF;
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
	noted text;
BEGIN
	IF clock_timestamp() >= deadline THEN
		RAISE program_limit_exceeded;
	END IF;

	IF concordat.is_in_progress(changer) OR concordat.has_update_in_progress(changer, partition) THEN
		noted := concat(' ', parent, '/', partition, '/', place);
		IF current_setting('concordat.changed_rows', true) <> '' THEN
			noted := set_config('concordat.changed_rows', current_setting('concordat.changed_rows') || noted, true);
		ELSE
			RAISE SQLSTATE 'YC000' USING MESSAGE = noted;
		END IF;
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

-- Runs a query with the caller's search path, and undoes all its effects except those on the statistics. It returns either
-- changed_rows or the SQLSTATE of an error. Only a thorough probe returns the plan, and goes on after the first changed row.
CREATE OR REPLACE FUNCTION concordat.probe(query text, parameters text[], caller_path text, is_thorough boolean,
	OUT changed_rows text, OUT plan jsonb, OUT error text)
SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_custom_plan LANGUAGE plpgsql AS $$
DECLARE
	preparation text;
	is_prepared boolean;
	parameter text;
	unused text;
BEGIN
	IF parameters <> '{}' THEN -- only PREPARE infers their types
		preparation := 'PREPARE concordat_probe AS ' || query;
		FOREACH parameter IN ARRAY parameters LOOP
			unused := concat_ws(', ', unused, quote_nullable(parameter));
		END LOOP;
		query := 'EXECUTE concordat_probe(' || unused || ')';
	END IF;

	BEGIN
		unused := concat(set_config('transaction_read_only', 'on', true), set_config('search_path', caller_path, true)); -- so the block qualifies every name
		IF preparation IS NOT NULL THEN
			EXECUTE preparation;
			is_prepared := true;
		END IF;
		IF is_thorough THEN
			EXECUTE pg_catalog.textcat('EXPLAIN (FORMAT JSON) ', query) INTO plan;
			unused := pg_catalog.set_config('concordat.changed_rows', ' ', true);
		END IF;
		EXECUTE query;
		RAISE SQLSTATE 'YC000' USING MESSAGE = pg_catalog.concat(pg_catalog.current_setting('concordat.changed_rows', true));
	EXCEPTION WHEN OTHERS OR query_canceled THEN
		IF is_prepared OR SQLSTATE = '42P05' THEN -- no rollback removes it, and a cancellation may have left one
			DEALLOCATE concordat_probe;
		END IF;

		IF SQLSTATE = 'YC000' THEN
			changed_rows := ltrim(SQLERRM);
		ELSIF SQLSTATE IN ('57014', '55P03', '40P01') THEN -- the read itself would have been canceled, or have waited for the lock
			RAISE;
		ELSE
			error := SQLSTATE;
		END IF;
	END;
END
$$;

-- Returns the tables in which the query has met a row that is being changed, and those in which it may have missed a new
-- one. Without is_thorough, it is faster and may return other tables, but returns none only if the result is current.
--
-- It runs before every read that may decide a write, so it uses loops where a query would cost several times as much. The
-- caller must have turned off the plans that await_writers does.
CREATE OR REPLACE FUNCTION concordat.stale_tables(query text, parameters text[], tables oid[], caller_path text, is_thorough boolean,
	OUT changed oid[], OUT suspect oid[], OUT fails_on_data boolean)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	parent oid;
	id oid;
	t record;
	watched text := query;
	substitutes text;
	result record;
	-- For each table, partition and index: its parent table, and its statistics before the probe.
	parents oid[];
	ids oid[];
	indexes oid[];
	scans bigint[];
	entries bigint[];
	rows bigint[];
BEGIN
	changed := '{}';
	suspect := tables;
	IF query IS NULL OR parameters IS NULL OR current_setting('track_counts') = 'off' THEN
		RETURN;
	END IF;

	FOREACH parent IN ARRAY tables LOOP
		SELECT relname, relkind, relhassubclass, relnamespace::regnamespace::text AS schema,
			ARRAY[oid] AS parts, ARRAY(SELECT indexrelid FROM pg_index WHERE indrelid = parent) AS indexes
		INTO t FROM pg_class WHERE oid = parent;
		IF (t.relkind IN ('r', 'p')) IS NOT TRUE THEN -- the rows of a view have no xmax
			RETURN;
		ELSIF t.relhassubclass THEN
			t.parts := ARRAY(
				WITH RECURSIVE parts (part) AS (VALUES (parent) UNION ALL SELECT inhrelid FROM parts JOIN pg_inherits ON inhparent = part) TABLE parts);
			t.indexes := ARRAY(SELECT indexrelid FROM pg_index WHERE indrelid = ANY (t.parts));
		END IF;

		indexes := indexes || t.indexes;
		FOREACH id IN ARRAY t.parts || t.indexes LOOP
			parents := parents || parent;
			ids := ids || id;
			scans := scans || pg_stat_get_xact_numscans(id);
			entries := entries || pg_stat_get_xact_tuples_returned(id);
			rows := rows || pg_stat_get_xact_tuples_fetched(id);
		END LOOP;

		-- A common table expression hides the table of its name, unless that is qualified.
		IF strpos(lower(query), lower(btrim(t.schema, '"'))) > 0 THEN
			watched := regexp_replace(watched, format('(?<![\w"])("?)%s\1\s*\.\s*(?="?%s(?!\w))',
				regexp_replace(btrim(t.schema, '"'), '\W', '\\\&', 'g'), regexp_replace(t.relname, '\W', '\\\&', 'g')), '', 'gi');
		END IF;
		substitutes := concat_ws(', ', substitutes, format('%1$I AS NOT MATERIALIZED (SELECT * FROM %2$s.%1$I WHERE concordat.visit_row(%3$L, tableoid, ctid, xmax, %4$s, %5$L))',
			t.relname, t.schema, parent, age(pg_snapshot_xmin(pg_current_snapshot())::xid),
			btrim(to_json(clock_timestamp() + CASE WHEN is_thorough THEN interval '200 ms' ELSE interval '10 ms' END)::text, '"'))); -- whatever the DateStyle
	END LOOP;

	watched := format(E'WITH %s SELECT pg_catalog.count(q.*) FROM (%s\n) AS q', substitutes, watched);
	result := concordat.probe(watched, parameters, caller_path, is_thorough);
	IF result.error IS NULL THEN
		-- A sequential scan does not count the rows that it cannot see. An index scan counts their entries.
		suspect := '{}';
		FOR i IN 1 .. cardinality(ids) LOOP
			id := ids[i];
			IF id <> ALL (indexes) THEN
				CONTINUE WHEN pg_stat_get_xact_numscans(id) = scans[i];
			ELSIF pg_stat_get_xact_tuples_returned(id) - entries[i] = pg_stat_get_xact_tuples_fetched(id) - rows[i] THEN
				CONTINUE;
			ELSIF is_thorough AND pg_stat_get_xact_tuples_fetched(id) - rows[i] >= pg_stat_get_xact_numscans(id) - scans[i] THEN
				-- If each lookup of a unique key has found its row, the other entries are other versions of that row.
				CONTINUE WHEN concordat.looks_up_keys(result.plan, id);
			END IF;
			suspect := suspect || parents[i];
		END LOOP;
	ELSIF result.plan IS NOT NULL AND left(result.error, 2) IN ('21', '22') THEN -- such as a division by zero
		fails_on_data := true;
		result := concordat.probe(watched, parameters, caller_path, false); -- the error has erased the noted rows, which may be its cause
	ELSIF result.error IN ('42703', '42P01', '42501') THEN -- a column, table or privilege is missing, perhaps only for the probe
		IF (concordat.probe(format(E'SELECT FROM (%s\n) AS q LIMIT 0', query), parameters, caller_path, false)).error = result.error THEN
			suspect := '{}';
		END IF;
	END IF;

	IF result.changed_rows <> '' THEN
		changed := ARRAY(
			SELECT DISTINCT split_part(noted, '/', 1)::oid FROM string_to_table(result.changed_rows, ' ') AS noted
			WHERE CASE WHEN is_thorough THEN concordat.is_changed_by_another(split_part(noted, '/', 2)::oid, split_part(noted, '/', 3)::tid) ELSE true END);
	END IF;
END
$$;
