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
