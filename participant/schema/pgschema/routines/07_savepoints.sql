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
