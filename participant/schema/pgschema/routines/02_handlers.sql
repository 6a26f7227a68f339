-- A lock timeout is an ordinary error, which EXCEPTION WHEN OTHERS catches. Stored code that would have waited without
-- Concordat could then skip a write, and no error would reach the library. The routines below prevent that in a database
-- for which has_handlers() is true.

-- Returns the lock timeout of a branch, given that of its run. In such a database, a library reports a statement that has
-- outlasted both the run's lock timeout and a second, so the timeout must not be shorter than that. The random part leaves
-- one survivor of a deadlock. The other parameters only keep the signature.
CREATE OR REPLACE FUNCTION concordat.safe_lock_timeout(lock_timeout integer, timeout integer DEFAULT NULL, version integer DEFAULT 3)
RETURNS integer SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN CASE
		WHEN NOT concordat.has_handlers() THEN lock_timeout
		WHEN lock_timeout < 1000 THEN 1000 + floor(random() * 500)
		ELSE lock_timeout
	END;
END
$$;

-- Precedes the end of a branch in which a statement has taken a whole lock timeout.
CREATE OR REPLACE PROCEDURE concordat.check_slow_statement()
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF concordat.has_handlers() THEN
		RAISE 'concordat: a statement has outlasted the lock timeout, and an error handler in this database could have hidden that timeout. Run the transaction again. If the statement is always this slow, correct the handlers that ''concordat database check'' names [slow-statement]'
			USING ERRCODE = 'lock_not_available';
	END IF;
END
$$;

-- Returns the lock timeout for deferred triggers, whose waits no library can time. Beside handlers, they wait until the
-- branch's statement timeout, which OTHERS does not catch.
CREATE OR REPLACE FUNCTION concordat.lock_timeout_of_triggers()
RETURNS text LANGUAGE sql AS $$
	SELECT CASE WHEN concordat.has_handlers() THEN '0' ELSE pg_catalog.current_setting('lock_timeout') END
$$;

-- Keeps a query from writing in the current savepoint, which the library will roll back. A handler could hide the error
-- of a read-only savepoint, so beside handlers this only notes how many savepoints have written, for check_no_writes.
CREATE OR REPLACE PROCEDURE concordat.forbid_writes()
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF concordat.has_handlers() THEN
		PERFORM set_config('concordat.writers', count(*)::text, true) FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid';
	ELSE
		PERFORM set_config('transaction_read_only', 'on', true);
	END IF;
END
$$;

-- Follows that query, if it has succeeded.
CREATE OR REPLACE PROCEDURE concordat.check_no_writes()
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	writers CONSTANT integer := nullif(current_setting('concordat.writers', true), '');
BEGIN
	IF writers IS NOT NULL THEN
		IF concordat.has_foreign_writes() OR (SELECT count(*) > writers FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid') THEN
			RAISE 'concordat: local transactions overlap: one is still open with uncommitted writes, and a query in another also writes. Run them one after the other, or combine them [transactions-overlap]'
				USING ERRCODE = 'YC007';
		END IF;
	END IF;
END
$$;

-- Sets the result of has_handlers. Only the schema's owner can do that. Every session then plans begin_branch again.
CREATE OR REPLACE PROCEDURE concordat.set_has_handlers(answer boolean)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	LOCK TABLE concordat.setting IN SHARE ROW EXCLUSIVE MODE; -- keeps out a setup or an agent that does the same, but no branch
	IF pg_get_function_sqlbody('concordat.has_handlers()'::regprocedure) = 'RETURN ' || answer THEN
		RETURN;
	ELSIF answer THEN
		CREATE OR REPLACE FUNCTION concordat.has_handlers() RETURNS boolean IMMUTABLE LANGUAGE sql RETURN true;
	ELSE
		CREATE OR REPLACE FUNCTION concordat.has_handlers() RETURNS boolean IMMUTABLE LANGUAGE sql RETURN false;
	END IF;
END
$$;
