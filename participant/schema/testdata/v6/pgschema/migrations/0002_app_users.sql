-- Version 1 exists in two forms, and only one of them has this function. That one keeps its list.
DO $$
BEGIN
	IF to_regprocedure('concordat.app_users()') IS NULL THEN
		CREATE FUNCTION concordat.app_users() RETURNS name[] IMMUTABLE LANGUAGE sql RETURN '{}'::name[];
	END IF;
END
$$;

INSERT INTO concordat.migration (version, oldest_agent) VALUES (2, 1);
