-- Returns this database's participants, separated by "+", if the isolation level promises to prevent lost updates.
-- NULL stands for the session's level. A write in a later branch would break that promise, so libraries refuse it.
-- A read replica promises nothing about writes on its primary.
-- Maintenance that has locked the table may be waiting for a prepared branch of this very run, hence the lock timeout.
CREATE OR REPLACE FUNCTION concordat.protected_reads(level text)
RETURNS text SET search_path = pg_catalog, pg_temp SET lock_timeout = '1s' LANGUAGE plpgsql AS $$
DECLARE
	isolation CONSTANT text := lower(coalesce(level, current_setting('default_transaction_isolation')));
BEGIN
	IF isolation IN ('read committed', 'read uncommitted') OR pg_is_in_recovery() THEN
		RETURN '';
	END IF;
	RETURN (SELECT coalesce(string_agg(participant, '+' ORDER BY participant), '') FROM concordat.owner);
END
$$;
