-- Whether this transaction may have changed or locked rows of a foreign table. PostgreSQL assigns no transaction id for
-- such a change, although COMMIT would commit it on the remote server. The routine therefore looks for a table lock that
-- is stronger than ACCESS SHARE.
-- Reading pg_locks takes longer with every lock on the server, so the routine first asks whether any foreign table
-- could be written. Those of file_fdw cannot, and neither can those of a wrapper without a handler.
CREATE OR REPLACE FUNCTION concordat.has_foreign_writes()
RETURNS boolean SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	IF NOT EXISTS (SELECT FROM pg_foreign_table) THEN -- the usual case, which this query answers faster than the next
		RETURN false;
	END IF;
	IF NOT EXISTS (SELECT FROM pg_foreign_table
		JOIN pg_foreign_server s ON s.oid = ftserver
		JOIN pg_foreign_data_wrapper w ON w.oid = srvfdw
		WHERE fdwname <> 'file_fdw' AND fdwhandler <> 0)
	THEN
		RETURN false;
	END IF;
	RETURN EXISTS (SELECT FROM pg_locks JOIN pg_foreign_table ON ftrelid = relation
		WHERE pid = pg_backend_pid() AND mode <> 'AccessShareLock');
END
$$;

-- Returns the receipt PARTICIPANT=ID:RUN:OWNER:TIMEOUT:NONCE, whose second half is the name for PREPARE TRANSACTION.
-- Returns NULL if the branch only read, unless it is watched, which means that the application will ask for its outcome,
-- or has an advisory lock, which must last until the global commit.
-- The routine looks for advisory locks only if may_lock is true: a statement's text has named one, or has looked like a write.
-- A branch that wrote only to a foreign table gets a receipt too, so that postgres_fdw can refuse its prepare.
CREATE OR REPLACE FUNCTION concordat.name_branch(watched boolean, may_lock boolean DEFAULT true)
RETURNS text SECURITY DEFINER SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	state CONSTANT text := current_setting('concordat.branch', true);
	run text;
	timeout text;
	chosen concordat.owner;
	elapsed integer;
BEGIN
	IF state <> '' AND pg_current_xact_id_if_assigned() IS NULL AND watched IS NOT TRUE THEN
		IF (NOT may_lock OR concordat.advisory_locks() = '{}') AND NOT concordat.has_foreign_writes() THEN
			RETURN NULL;
		END IF;
	END IF;

	chosen := concordat.check_branch();
	run := split_part(state, ' ', 1);
	timeout := split_part(state, ' ', 2);

	-- The agent would not recognize a malformed name, and so would never finish the branch.
	IF state !~ '^[.]*[A-Za-z0-9_-][A-Za-z0-9._-]*:[A-Za-z0-9]+ [0-9]+ '
		OR length(split_part(run, ':', 1)) > 48
		OR length(split_part(run, ':', 2)) NOT BETWEEN 8 AND 15
	THEN
		RAISE 'concordat: begin_branch needs ID:RUN, with 1 to 48 of [A-Za-z0-9._-] and 8 to 15 of [A-Za-z0-9], and a timeout of 1 to 60000 ms; got % [internal-error]',
			quote_literal(left(state, 90)) USING ERRCODE = 'invalid_parameter_value';
	ELSIF timeout::integer > 60000 THEN
		CALL concordat.check_long_timeout(timeout::integer);
	END IF;

	-- The agent counts the timeout from the prepare, so the name carries only what is left of it.
	elapsed := greatest(0, 1000 * date_part('epoch', statement_timestamp() - transaction_timestamp()));
	RETURN format('%s=%s:%s:%s:%s', chosen.participant, run, chosen.owner, greatest(1, timeout::integer - elapsed), right(gen_random_uuid()::text, 12));
END
$$;

-- Makes the branch's prepare or commit survive a crash and, if replication is synchronous, a failover.
-- Returns the new value, or NULL if nothing has changed.
CREATE OR REPLACE FUNCTION concordat.require_synchronous_commit()
RETURNS text LANGUAGE sql AS $$
	SELECT CASE WHEN pg_catalog.current_setting('synchronous_commit') OPERATOR(pg_catalog.=) ANY ('{off, local}')
		THEN pg_catalog.set_config('synchronous_commit', 'on', true)
	END
$$;

-- How long to keep the marker of a watched branch. branch_outcome relies on it until watched_until. This server's clock
-- may be ahead of the application's, so the marker is also kept for a minute after the timeout in its receipt.
-- It is STABLE, because a volatile function would add a subquery to the plan of the marker's INSERT.
CREATE OR REPLACE FUNCTION concordat.end_of_watch(receipt text, watched_until bigint)
RETURNS timestamptz STABLE SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
	RETURN greatest(to_timestamp(watched_until / 1000.0),
		statement_timestamp() + split_part(receipt, ':', 4)::integer * interval '1 ms' + interval '1 minute');
END
$$;

-- Writes the marker: a row that commits with the branch, and so tells afterwards whether the branch has committed.
-- The agent deletes a marker soon after the commit, but not while it is watched. watched_until is the time until which
-- the application will ask for the outcome, in milliseconds since 1970, or 0.
-- The INSERT may wait while another session extends the table. That is not a conflict between transactions, so the
-- branch's own lock timeout, which may be very short, does not apply.
-- No statement timeout limits the deferred triggers that the prepare runs. They get the rest of the run as their lock
-- timeout. If a handler hides that, the run has expired, and the library does not send the receipt.
CREATE OR REPLACE PROCEDURE concordat.mark_branch(receipt text, watched_until bigint, caller_path text DEFAULT pg_catalog.current_setting('search_path'))
SECURITY DEFINER SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	guard refcursor := 'concordat_commit_guard';
	later_timeout CONSTANT text := concordat.lock_timeout_of_triggers();
	unused text := set_config('lock_timeout', '5s', true);
BEGIN
	-- To save a round trip, a library may skip name_branch and build the receipt from an earlier one. This routine therefore
	-- checks again whatever can have changed since. check_role_and_path and check_branch run only to explain a refusal.
	INSERT INTO concordat.marker (participant, branch, watched_until)
	SELECT participant, split_part(receipt, '=', 2), CASE WHEN watched_until > 0 THEN concordat.end_of_watch(receipt, watched_until) END
	FROM concordat.owner
	WHERE participant = split_part(receipt, '=', 1)
		-- The receipt has the present epoch (A1), and the cluster has admitted this server (F2).
		AND owner = split_part(receipt, ':', 3) AND instance = concordat.instance()
		-- The session's user is an application of this database. The first test saves most sessions the call.
		AND (session_user = ANY (concordat.app_users() || agent_role) OR concordat.is_application(session_user, agent_role))
		-- The agent can settle a branch of this role (A1).
		AND pg_has_role(agent_role, coalesce(nullif(current_setting('role'), 'none')::name, session_user), concordat.set_role_privilege());

	IF NOT FOUND OR concordat.is_closed() OR NOT concordat.has_expected_role_and_path(caller_path) THEN
		CALL concordat.check_role_and_path(caller_path);
		unused := concordat.name_branch(true); -- name_branch calls check_branch
		-- Libraries look for the words "outdated information".
		RAISE 'concordat: this transaction began with outdated information about the database, which is normal just after a restart, a failover or a move to another cluster. Run the transaction again [database-interrupted]'
			USING ERRCODE = 'serialization_failure';
	END IF;

	-- Other databases will commit because this one has prepared.
	unused := concat(concordat.require_synchronous_commit(), set_config('lock_timeout', coalesce(nullif(later_timeout, '0'), split_part(receipt, ':', 4)), true));
	CLOSE guard;
END
$$;

-- Makes a serializable run serializable across databases. It follows PREPARE TRANSACTION, in a transaction of its own:
--
--   BEGIN ISOLATION LEVEL SERIALIZABLE READ WRITE; CALL concordat.validate_branch('BRANCH', LOCK_TIMEOUT); ROLLBACK
--
-- A transaction that overwrites what another has read must be decided after that one. PostgreSQL alone would accept
-- either order, and another database could then need the opposite one. Call a prepared branch stale if a prepared or
-- committed transaction has overwritten something that it has read. This routine fails if its own branch is stale.
-- Otherwise it waits for every stale branch to finish, because its own may be the overwriter.
--
-- PostgreSQL tells which are stale: it refuses a serializable read of a row that a stale branch has written, such as its
-- marker. Reader, branch and overwriter would be a "dangerous structure" (src/backend/storage/lmgr/README-SSI), in which
-- only the reader can still fail. The manual does not promise that, so TestValidateBranch runs on each tested version.
-- The idea is from Sonata (VLDB 2025). docs/design/serializable.md has the proof.
--
-- The markers are not committed, so the reads return no row. They use the index, because a sequential scan would
-- conflict with every new marker, and one plan serves all calls. The wait lasts for the lock timeout, but at least for the
-- usual time of a commit.
--
-- The routine does not queue for a lock on the table: a statement such as VACUUM FULL would be waiting for this very branch.
-- It fails instead, and the library rolls the branch back.
CREATE OR REPLACE PROCEDURE concordat.validate_branch(own text, lock_timeout integer)
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan
SET lock_timeout = '1ms' LANGUAGE plpgsql AS $$
DECLARE
	started CONSTANT timestamptz := clock_timestamp();
	longest_wait CONSTANT interval := greatest(lock_timeout, 50) * interval '1 ms';
	prepared CONSTANT text[] := ARRAY(SELECT gid FROM pg_prepared_xact()); -- of all databases; only this one's have a marker here
	other text;
	waited interval;
BEGIN
	IF current_setting('transaction_isolation') <> 'serializable' OR current_setting('transaction_read_only')::boolean THEN
		RAISE 'concordat: validate_branch needs a transaction of its own that is SERIALIZABLE and READ WRITE [internal-error]' USING ERRCODE = 'invalid_transaction_state';
	END IF;
	IF (own = ANY (prepared)) IS NOT TRUE THEN
		RAISE 'concordat: the branch was rolled back before its validation. Run the transaction again [serialization-failure]' USING ERRCODE = 'serialization_failure';
	END IF;

	-- Usually no branch is stale, and one query shows that.
	BEGIN
		PERFORM FROM concordat.marker WHERE branch = ANY (prepared);
		RETURN;
	EXCEPTION WHEN serialization_failure THEN
	END;

	BEGIN
		PERFORM FROM concordat.marker WHERE branch = own;
	EXCEPTION WHEN serialization_failure THEN
		RAISE 'concordat: another transaction has changed what this serializable one has read. Run the transaction again [serialization-failure]' USING ERRCODE = 'serialization_failure';
	END;

	FOREACH other IN ARRAY prepared LOOP
		BEGIN
			PERFORM FROM concordat.marker WHERE branch = other;
		EXCEPTION WHEN serialization_failure THEN
			WHILE EXISTS (SELECT FROM pg_prepared_xact() WHERE gid = other) LOOP
				waited := clock_timestamp() - started;
				IF waited >= longest_wait THEN
					RAISE 'concordat: the serializable transaction % must finish first, because what it has read has changed. Run the transaction again [serialization-failure]',
						split_part(other, ':', 1) USING ERRCODE = 'lock_not_available';
				END IF;
				PERFORM pg_sleep_for(interval '1 ms' + waited / 10);
			END LOOP;
		END;
	END LOOP;
END
$$;

-- Allows COMMIT in the only branch of a run, whose caller has asked for one-phase commit. It checks all that
-- mark_branch does, except the receipt. It writes no marker, because one without a logged commit would raise the alert "split".
-- The commit cannot be taken back, so its deferred triggers get no lock timeout from Concordat. And its outcome would be
-- unknown if the agent ended their wait early, which the wait tag 0 forbids.
CREATE OR REPLACE PROCEDURE concordat.allow_one_phase_commit(caller_path text DEFAULT pg_catalog.current_setting('search_path'))
SECURITY DEFINER SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
	guard refcursor := 'concordat_commit_guard';
	unused text;
BEGIN
	IF NOT concordat.has_expected_role_and_path(caller_path) THEN
		CALL concordat.check_role_and_path(caller_path);
	END IF;
	unused := (concordat.check_branch()).participant;

	unused := concat(concordat.require_synchronous_commit(), set_config('lock_timeout', concordat.lock_timeout_of_triggers(), true),
		pg_try_advisory_xact_lock_shared(concordat.wait_lock(), 0));
	CLOSE guard;
END
$$;
