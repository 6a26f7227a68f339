-- Returns what decides whether a submitted branch may execute. The agent calls it inside that branch, and reads the same
-- tables again to settle it. The block is rolled back, so that the prepared branch keeps no lock on them (P17).
CREATE OR REPLACE FUNCTION concordat.read_admission(participant text, id text, OUT cluster_id text, OUT floor bytea, OUT has_overlay boolean)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	SELECT p.cluster_id, p.floor, EXISTS (SELECT FROM concordat.overlay o WHERE o.participant = read_admission.participant AND o.id = read_admission.id)
	INTO cluster_id, floor, has_overlay
	FROM concordat.participant p WHERE p.name = read_admission.participant;
	RAISE no_data_found;
EXCEPTION WHEN no_data_found THEN
END
$$;

-- The agent's checks call this, so that the server skips the statements that follow in the same round trip.
CREATE OR REPLACE FUNCTION concordat.fail(code text, reason text)
RETURNS void SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RAISE 'concordat: %', reason USING ERRCODE = code;
END
$$;

-- Records what the agent has found in the database's code after a migration: settings that are not listed yet. It only
-- adds protections, because its scan may be older than that of a setup. The second parameter only keeps the signature.
CREATE OR REPLACE PROCEDURE concordat.note_code(settings text[], has_handlers boolean)
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '1s' LANGUAGE plpgsql AS $$
BEGIN
	IF NOT has_table_privilege(session_user, 'concordat.participant', 'UPDATE') THEN
		RAISE 'concordat: only an agent may call note_code [internal-error]' USING ERRCODE = 'insufficient_privilege';
	END IF;

	LOCK TABLE concordat.setting IN SHARE ROW EXCLUSIVE MODE;
	INSERT INTO concordat.setting (name) SELECT unnest(settings) COLLATE "C" EXCEPT SELECT name FROM concordat.setting;
	IF FOUND THEN
		CREATE OR REPLACE FUNCTION concordat.lists_settings() RETURNS boolean IMMUTABLE LANGUAGE sql RETURN true;
	END IF;
END
$$;

-- Makes notifying_code return this pattern, which is NULL if no function or view sends notifications. A read-only branch
-- ends with COMMIT, which would deliver them before the decision, and PostgreSQL does not tell whether any are pending. So a
-- library prepares a branch whose statements match.
CREATE OR REPLACE PROCEDURE concordat.note_notifying_code(pattern text)
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '1s' LANGUAGE plpgsql AS $$
BEGIN
	IF NOT has_table_privilege(session_user, 'concordat.participant', 'UPDATE') THEN
		RAISE 'concordat: only an agent may call note_notifying_code [internal-error]' USING ERRCODE = 'insufficient_privilege';
	END IF;

	IF concordat.notifying_code() IS DISTINCT FROM pattern THEN
		LOCK TABLE concordat.setting IN SHARE ROW EXCLUSIVE MODE; -- two sessions cannot replace a function at once
		EXECUTE format('CREATE OR REPLACE FUNCTION concordat.notifying_code() RETURNS text IMMUTABLE LANGUAGE sql RETURN %L::text', pattern);
	END IF;
END
$$;
