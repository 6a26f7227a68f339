-- Whether this server would have the branch unless it was rolled back: it is the admitted instance, in the branch's epoch
-- or a later one. A standby shows no prepared transactions, a server that is not checked yet may lag, and a former
-- primary lacks the branches of its successor. An owner is concordat.CLUSTER.PARTICIPANT.GENERATION.EPOCH, in base 36.
CREATE OR REPLACE FUNCTION concordat.is_admitted_for(branch text)
RETURNS boolean SET search_path = pg_catalog, pg_temp SET enable_seqscan = on LANGUAGE plpgsql AS $$
DECLARE
	branch_owner CONSTANT text := split_part(branch, ':', 3);
BEGIN
	RETURN NOT pg_is_in_recovery() AND EXISTS (
		SELECT FROM concordat.owner
		WHERE instance = concordat.instance() AND (string_to_array(owner, '.'))[:3] = (string_to_array(branch_owner, '.'))[:3]
			AND lpad(split_part(owner, '.', 5), 7, '0') >= lpad(split_part(branch_owner, '.', 5), 7, '0') COLLATE "C"
	);
END
$$;

-- Returns 'prepared', 'committed' or 'absent'. A server on which absence proves nothing returns 'unknown' instead.
-- watched_until is the value that mark_branch was given. After that time, the agent may have deleted the marker of a
-- commit, so the answer is 'expired' rather than 'absent'.
--
-- The admission is read first, then the marker, and the clock last, so that a promotion, a commit or a deletion between
-- the steps does no harm. While maintenance has locked a table, the answer is 'unknown', so that polls do not pile up.
-- Sequential scans are off because a plan made while the table was empty would stay when it has grown.
CREATE OR REPLACE FUNCTION concordat.branch_outcome(branch text, watched_until bigint)
RETURNS text SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET lock_timeout = '50ms' LANGUAGE plpgsql AS $$
DECLARE
	admitted boolean;
	marked boolean;
BEGIN
	admitted := concordat.is_admitted_for(branch);
	IF EXISTS (SELECT FROM pg_prepared_xacts WHERE gid = branch AND database = current_database()) THEN
		RETURN 'prepared';
	END IF;

	IF NOT admitted OR current_setting('transaction_isolation') IN ('read committed', 'read uncommitted') THEN
		marked := EXISTS (SELECT FROM concordat.marker m WHERE m.branch = branch_outcome.branch);
	ELSE
		-- At a stricter level, a SELECT would use a snapshot from before the first step, and its predicate lock could fail
		-- other branches. Probing the unique index has neither problem.
		BEGIN
			INSERT INTO concordat.marker VALUES ('', branch);
			RAISE no_data_found; -- undoes the INSERT
		EXCEPTION
			WHEN unique_violation THEN marked := true;
			WHEN no_data_found THEN marked := false;
		END;
	END IF;

	RETURN CASE
		WHEN marked THEN 'committed'
		WHEN NOT admitted THEN 'unknown'
		WHEN clock_timestamp() < to_timestamp(watched_until / 1000.0) THEN 'absent'
		ELSE 'expired'
	END;
EXCEPTION WHEN lock_not_available THEN
	RETURN 'unknown';
END
$$;
