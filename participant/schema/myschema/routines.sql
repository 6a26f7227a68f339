-- The procedures that applications call, through Concordat's libraries, to take part in a distributed transaction.
-- The part of such a transaction that runs in this database is a branch:
--
--   CALL concordat_bank.concordat_begin_branch(...);
--   XA START ...;
--   ... the application's own statements ...
--   CALL concordat_bank.concordat_mark_branch(...);
--   XA END ...; XA PREPARE ...;
--   CALL concordat_bank.concordat_end_branch();
--   CALL concordat_bank.concordat_refuse_session_locks();
--
-- The agent, a process of Concordat beside this database, then runs XA COMMIT or XA ROLLBACK, unless the application
-- that began the distributed transaction has done so. A participant is a name under which Concordat knows this
-- database. A run, named ID:RUN, is one execution of the distributed transaction. A retry is a new run.
--
-- For the database bank, 'concordat database setup' installs the procedures in the database concordat_bank.
-- The procedures run with their caller's privileges, and use only the tables concordat_owner and concordat_marker.
-- The one exception is concordat_next_variable.
-- They keep the state of a branch in the user variables @concordat_*.
--
-- Only MariaDB executes a comment that begins with M!, and only MySQL one that begins with !80000. "LIMIT 1" and
-- "AND NO CHAIN NO RELEASE" override the session's sql_select_limit and completion_type.

DELIMITER //

-- Replaces name by that of the session's next user variable, or by NULL after the last. It skips Concordat's own.
-- MySQL lists variables only in a table that shows those of all sessions, so applications get no access to it.
CREATE /*M! OR REPLACE */ PROCEDURE concordat_next_variable(INOUT name VARBINARY(256))
SQL SECURITY /*M! INVOKER */ /*!80000 DEFINER */
BEGIN
  /*!80000 DECLARE thread BIGINT UNSIGNED;
  IF @@performance_schema THEN
    SET thread = PS_CURRENT_THREAD_ID();
  END IF; */

  SELECT MIN(CAST(variable_name AS BINARY)) INTO name
    FROM /*M! information_schema.user_variables */ /*!80000 performance_schema.user_variables_by_thread */
    WHERE CAST(variable_name AS BINARY) > name AND LEFT(variable_name, 10) <> 'concordat_'
      /*!80000 AND thread_id = thread */ LIMIT 1;
END//

-- For each user variable of the application: saves a copy, restores the variable from its copy, or forgets the copy.
-- A variable that had no copy is restored to NULL, as in a new session.
CREATE /*M! OR REPLACE */ PROCEDURE concordat_copy_variables(step ENUM('save', 'restore', 'forget'))
SQL SECURITY INVOKER
BEGIN
  DECLARE name VARBINARY(256) DEFAULT '';
  DECLARE original, copy VARCHAR(255) CHARACTER SET utf8mb4;

  CALL concordat_next_variable(name);
  WHILE name IS NOT NULL DO
    SET original = CONCAT('@`', REPLACE(CONVERT(name USING utf8mb4), '`', '``'), '`'),
      copy = CONCAT('@concordat_copy_', LEFT(SHA2(name, 256), 32));
    SET @concordat_assignment = CASE step
      WHEN 'save' THEN CONCAT('SET ', copy, ' = ', original)
      WHEN 'restore' THEN CONCAT('SET ', original, ' = ', copy)
      WHEN 'forget' THEN CONCAT('SET ', copy, ' = NULL')
    END;

    PREPARE concordat_assignment FROM @concordat_assignment;
    EXECUTE concordat_assignment;
    DEALLOCATE PREPARE concordat_assignment;
    SET @concordat_assignment = NULL;

    CALL concordat_next_variable(name);
  END WHILE;
END//

-- Releases the user-level locks of the session's branch, and restores the settings that the branch has changed.
-- It does nothing if the session has no branch.
CREATE /*M! OR REPLACE */ PROCEDURE concordat_end_branch()
SQL SECURITY INVOKER
BEGIN
  -- MariaDB warns when pseudo_slave_mode ends.
  DECLARE CONTINUE HANDLER FOR SQLWARNING BEGIN END;

  IF @concordat_lock IS NOT NULL THEN
    DO RELEASE_LOCK(@concordat_lock);
    IF @concordat_branch IS NOT NULL THEN
      DO RELEASE_LOCK(SUBSTRING_INDEX(@concordat_branch, ':', -3)), RELEASE_LOCK(@concordat_deadline_lock),
        RELEASE_LOCK(@concordat_start_lock), RELEASE_LOCK(@concordat_tag_lock_1), RELEASE_LOCK(@concordat_tag_lock_2);
    END IF;

    SET SESSION innodb_lock_wait_timeout = @concordat_row_wait,
      lock_wait_timeout = @concordat_table_wait,
      wait_timeout = @concordat_idle,
      /*M! max_statement_time */ /*!80000 max_execution_time */ = @concordat_statement;
    /*M! IF @concordat_idle_any + @concordat_idle_read + @concordat_idle_write > 0 THEN
      SET SESSION idle_transaction_timeout = @concordat_idle_any, idle_readonly_transaction_timeout = @concordat_idle_read,
        idle_write_transaction_timeout = @concordat_idle_write;
    END IF; */
    IF @concordat_detaches <> /*M! @@pseudo_slave_mode */ /*!80000 @@xa_detach_on_prepare */ THEN
      SET SESSION /*M! pseudo_slave_mode */ /*!80000 xa_detach_on_prepare */ = 0;
    END IF;

    -- Leave nothing for the next user of a pooled connection.
    IF @concordat_held THEN
      CALL concordat_copy_variables('forget');
      SET @concordat_held = NULL;
    END IF;
    SET @concordat_lock = NULL, @concordat_branch = NULL, @concordat_participant = NULL, @concordat_independent = NULL,
      @concordat_deadline = NULL, @concordat_deadline_lock = NULL, @concordat_detaches = NULL, @concordat_admitted = NULL,
      @concordat_start_lock = NULL, @concordat_tag_lock_1 = NULL, @concordat_tag_lock_2 = NULL,
      @concordat_row_wait = NULL, @concordat_table_wait = NULL, @concordat_idle = NULL, @concordat_statement = NULL;
    /*M! SET @concordat_idle_any = NULL, @concordat_idle_read = NULL, @concordat_idle_write = NULL; */
  END IF;
END//

-- Called after concordat_end_branch, before a connection returns to its pool. A lock of GET_LOCK that is still held
-- was taken by a function or trigger of the application, and would block others for as long as the connection lives.
CREATE /*M! OR REPLACE */ PROCEDURE concordat_refuse_session_locks()
SQL SECURITY INVOKER
BEGIN
  IF RELEASE_ALL_LOCKS() > 0 THEN
    SIGNAL SQLSTATE 'YC004'
      SET MESSAGE_TEXT = 'concordat: a session lock (GET_LOCK) cannot last until the global commit: use a row lock (SELECT ... FOR UPDATE)';
  END IF;
END//

-- Sets @concordat_instance to the name of this instance of the database: DATABASE/START.SERVER. The start has only
-- seconds, so a hash of settings that cannot change while the server runs tells apart those that started together.
-- Reading the status is slow, and no session outlives its server. So this one variable stays after the branch.
CREATE /*M! OR REPLACE */ PROCEDURE concordat_find_instance(application VARBINARY(256))
SQL SECURITY INVOKER
BEGIN
  DECLARE data VARBINARY(9) DEFAULT CONCAT(LEFT(SHA2(application, 256), 8), '/');

  IF NOT (LEFT(@concordat_instance, 9) <=> data) THEN
    SELECT CAST(CONCAT(data, UNIX_TIMESTAMP() - CAST(variable_value AS SIGNED), '.', LEFT(SHA2(CONCAT_WS(' ',
        @@hostname, @@port, @@datadir /*!80000 , @@server_uuid */), 256), 12)) AS BINARY)
      INTO @concordat_instance FROM /*M! information_schema.global_status */ /*!80000 performance_schema.global_status */
      WHERE variable_name = 'Uptime' LIMIT 1;
  END IF;
END//

-- Makes the session ready for a branch of the run ID:RUN. named is the participant, or NULL if the database has only one.
-- Returns the receipt PARTICIPANT=ID:RUN:OWNER:TIMEOUT:NONCE, whose second half names the XA transaction.
-- version is that of the schema for which the library was made.
CREATE /*M! OR REPLACE */ PROCEDURE concordat_begin_branch(run VARCHAR(255) CHARACTER SET ascii, timeout_ms INT, lock_timeout_ms INT,
  is_independent BOOLEAN, named VARCHAR(255) CHARACTER SET ascii, version INT)
SQL SECURITY INVOKER
BEGIN
  DECLARE schema_version INT DEFAULT 1;
  DECLARE oldest_library INT DEFAULT 1;
  DECLARE application VARBINARY(256) DEFAULT SUBSTRING(DATABASE(), LENGTH('concordat_') + 1);
  -- An ordinary branch holds the user-level lock with this name and the suffix 0. An independent one holds one of 1 to 64.
  DECLARE locks VARBINARY(60) DEFAULT CONCAT('concordat:', LEFT(SHA2(CONCAT(application, '/', run), 256), 32), ':');
  DECLARE slot INT DEFAULT IF(is_independent, 1, 0);
  DECLARE seconds INT UNSIGNED DEFAULT (GREATEST(timeout_ms, 1) + 999) DIV 1000;
  DECLARE lock_seconds INT DEFAULT GREATEST(lock_timeout_ms DIV 1000, /*M! 0 */ /*!80000 1 */);
  DECLARE owners, running, marked, removing INT;
  DECLARE chosen, prefix VARBINARY(64);
  DECLARE admitted VARBINARY(128);
  DECLARE problem VARBINARY(255);

  IF (version BETWEEN oldest_library AND schema_version) IS NOT TRUE THEN
    SET problem = CONCAT('concordat: the library needs schema version ', COALESCE(version, 0), ', not ', schema_version, '. ',
      IF(version > schema_version, 'Upgrade the database with a newer concordat database setup', 'Upgrade the library'));
    SIGNAL SQLSTATE 'YC002' SET MESSAGE_TEXT = problem;
  END IF;

  -- The agent would not recognize a malformed name, and so would never finish the branch.
  IF (run REGEXP '\\A(?![.]+:)[A-Za-z0-9._-]{1,48}:[A-Za-z0-9]{8,15}\\z' AND timeout_ms BETWEEN 1 AND 60000
      AND lock_timeout_ms BETWEEN 1 AND 60000 AND is_independent IS NOT NULL) IS NOT TRUE THEN
    SIGNAL SQLSTATE '22023' SET MESSAGE_TEXT = 'concordat: concordat_begin_branch takes ID:RUN, two timeouts of 1 to 60000 ms, a boolean, and a participant or NULL';
  END IF;

  -- Only a dirty read sees the markers of prepared branches.
  -- This also fails if the session is in a transaction, which START TRANSACTION would commit.
  SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED;
  BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION
    BEGIN
      ROLLBACK AND NO CHAIN NO RELEASE;
      CALL concordat_end_branch();
      RESIGNAL;
    END;

    IF @concordat_lock IS NOT NULL THEN -- the session's last user did not finish
      CALL concordat_end_branch();
      SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED;
    END IF;
    START TRANSACTION READ ONLY;

    -- Save what concordat_end_branch restores.
    SET @concordat_row_wait = @@innodb_lock_wait_timeout,
      @concordat_table_wait = @@lock_wait_timeout,
      @concordat_idle = @@wait_timeout,
      @concordat_statement = /*M! @@max_statement_time */ /*!80000 @@max_execution_time */,
      @concordat_detaches = /*M! @@pseudo_slave_mode */ /*!80000 @@xa_detach_on_prepare */;
    /*M! SET @concordat_idle_any = @@idle_transaction_timeout,
      @concordat_idle_read = @@idle_readonly_transaction_timeout,
      @concordat_idle_write = @@idle_write_transaction_timeout; */

    -- A second branch of the same run would not see the writes of the first, so look for one. A running branch holds a
    -- lock, and a prepared one has a marker. It writes the marker before it releases the lock, so try the locks first.
    SET @concordat_lock = CONCAT(locks, slot);
    SET running = NOT GET_LOCK(@concordat_lock, 0);
    WHILE running AND slot BETWEEN 1 AND 63 DO
      SET slot = slot + 1, @concordat_lock = CONCAT(locks, slot), running = NOT GET_LOCK(@concordat_lock, 0);
    END WHILE;
    IF is_independent THEN
      SET running = running OR IS_USED_LOCK(CONCAT(locks, 0)) IS NOT NULL;
    ELSE
      -- User-level locks cannot be shared or listed. A loop would add some 200 statements to every branch.
      SET running = running OR COALESCE(
        IS_USED_LOCK(CONCAT(locks, 1)), IS_USED_LOCK(CONCAT(locks, 2)), IS_USED_LOCK(CONCAT(locks, 3)), IS_USED_LOCK(CONCAT(locks, 4)),
        IS_USED_LOCK(CONCAT(locks, 5)), IS_USED_LOCK(CONCAT(locks, 6)), IS_USED_LOCK(CONCAT(locks, 7)), IS_USED_LOCK(CONCAT(locks, 8)),
        IS_USED_LOCK(CONCAT(locks, 9)), IS_USED_LOCK(CONCAT(locks, 10)), IS_USED_LOCK(CONCAT(locks, 11)), IS_USED_LOCK(CONCAT(locks, 12)),
        IS_USED_LOCK(CONCAT(locks, 13)), IS_USED_LOCK(CONCAT(locks, 14)), IS_USED_LOCK(CONCAT(locks, 15)), IS_USED_LOCK(CONCAT(locks, 16)),
        IS_USED_LOCK(CONCAT(locks, 17)), IS_USED_LOCK(CONCAT(locks, 18)), IS_USED_LOCK(CONCAT(locks, 19)), IS_USED_LOCK(CONCAT(locks, 20)),
        IS_USED_LOCK(CONCAT(locks, 21)), IS_USED_LOCK(CONCAT(locks, 22)), IS_USED_LOCK(CONCAT(locks, 23)), IS_USED_LOCK(CONCAT(locks, 24)),
        IS_USED_LOCK(CONCAT(locks, 25)), IS_USED_LOCK(CONCAT(locks, 26)), IS_USED_LOCK(CONCAT(locks, 27)), IS_USED_LOCK(CONCAT(locks, 28)),
        IS_USED_LOCK(CONCAT(locks, 29)), IS_USED_LOCK(CONCAT(locks, 30)), IS_USED_LOCK(CONCAT(locks, 31)), IS_USED_LOCK(CONCAT(locks, 32)),
        IS_USED_LOCK(CONCAT(locks, 33)), IS_USED_LOCK(CONCAT(locks, 34)), IS_USED_LOCK(CONCAT(locks, 35)), IS_USED_LOCK(CONCAT(locks, 36)),
        IS_USED_LOCK(CONCAT(locks, 37)), IS_USED_LOCK(CONCAT(locks, 38)), IS_USED_LOCK(CONCAT(locks, 39)), IS_USED_LOCK(CONCAT(locks, 40)),
        IS_USED_LOCK(CONCAT(locks, 41)), IS_USED_LOCK(CONCAT(locks, 42)), IS_USED_LOCK(CONCAT(locks, 43)), IS_USED_LOCK(CONCAT(locks, 44)),
        IS_USED_LOCK(CONCAT(locks, 45)), IS_USED_LOCK(CONCAT(locks, 46)), IS_USED_LOCK(CONCAT(locks, 47)), IS_USED_LOCK(CONCAT(locks, 48)),
        IS_USED_LOCK(CONCAT(locks, 49)), IS_USED_LOCK(CONCAT(locks, 50)), IS_USED_LOCK(CONCAT(locks, 51)), IS_USED_LOCK(CONCAT(locks, 52)),
        IS_USED_LOCK(CONCAT(locks, 53)), IS_USED_LOCK(CONCAT(locks, 54)), IS_USED_LOCK(CONCAT(locks, 55)), IS_USED_LOCK(CONCAT(locks, 56)),
        IS_USED_LOCK(CONCAT(locks, 57)), IS_USED_LOCK(CONCAT(locks, 58)), IS_USED_LOCK(CONCAT(locks, 59)), IS_USED_LOCK(CONCAT(locks, 60)),
        IS_USED_LOCK(CONCAT(locks, 61)), IS_USED_LOCK(CONCAT(locks, 62)), IS_USED_LOCK(CONCAT(locks, 63)), IS_USED_LOCK(CONCAT(locks, 64))
      ) IS NOT NULL;
    END IF;
    SELECT COUNT(*) INTO marked FROM concordat_marker
      WHERE branch > CONCAT(run, ':') AND branch < CONCAT(run, ';') AND NOT (independent AND is_independent) LIMIT 1;

    -- The agent has recorded which instance the cluster has admitted. Another one may lack committed transactions.
    -- It may be a read replica, so a branch can begin there, and concordat_mark_branch refuses to prepare it.
    CALL concordat_find_instance(application);
    SELECT COUNT(*), MIN(participant), MIN(owner), MAX(closed), MIN(instance)
      INTO owners, chosen, prefix, removing, admitted FROM concordat_owner WHERE named IS NULL OR participant = named LIMIT 1;
    COMMIT AND NO CHAIN NO RELEASE;

    IF owners <> 1 OR prefix = '' OR removing THEN
      SET problem = LEFT(CONCAT('concordat: ', CASE
        WHEN owners > 1 THEN 'this database has several participants: name one of those in the table concordat_owner'
        WHEN owners = 0 THEN CONCAT('no agent serves this database: start the agent', COALESCE(CONCAT(' of ', named), ''))
        WHEN removing THEN 'no new branches, because concordat database remove has begun; concordat database setup undoes that'
        ELSE CONCAT(chosen, ' is not registered, or the cluster has not admitted it yet: run concordat doctor')
        END), /*M! 255 */ /*!80000 128 */);
      SIGNAL SQLSTATE 'YC002' SET MESSAGE_TEXT = problem;
    END IF;
    -- On a replica, a marker is that of a branch on the primary, whose writes a reader does not expect to see.
    IF running IS NOT FALSE OR (marked AND admitted = @concordat_instance) THEN
      SET problem = LEFT(CONCAT('concordat: second call to participant ', chosen, ': ',
        IF(slot = 64, 'the run has 64 independent calls in progress', 'use a hold, or declare the calls independent')), /*M! 255 */ /*!80000 128 */);
      SIGNAL SQLSTATE 'YC001' SET MESSAGE_TEXT = problem;
    END IF;

    -- These free the locks of a stuck application even while no agent runs. A shorter timeout of the application stays.
    SET SESSION innodb_lock_wait_timeout = CAST(LEAST(@@innodb_lock_wait_timeout, lock_seconds) AS UNSIGNED),
      lock_wait_timeout = CAST(LEAST(@@lock_wait_timeout, lock_seconds) AS UNSIGNED),
      wait_timeout = LEAST(@@wait_timeout, seconds),
      /*M! max_statement_time = IF(@@max_statement_time = 0, seconds, LEAST(@@max_statement_time, seconds)) */
      /*!80000 max_execution_time = CAST(IF(@@max_execution_time = 0, timeout_ms, LEAST(@@max_execution_time, timeout_ms)) AS UNSIGNED) */;
    -- In a transaction, MariaDB's idle timeouts replace wait_timeout unless they are 0.
    /*M! IF @concordat_idle_any + @concordat_idle_read + @concordat_idle_write > 0 THEN
      SET SESSION idle_transaction_timeout = LEAST(@@idle_transaction_timeout, seconds),
        idle_readonly_transaction_timeout = LEAST(@@idle_readonly_transaction_timeout, seconds),
        idle_write_transaction_timeout = LEAST(@@idle_write_transaction_timeout, seconds);
    END IF; */

    SET @concordat_participant = chosen,
      @concordat_admitted = admitted,
      @concordat_independent = is_independent,
      @concordat_deadline = UTC_TIMESTAMP(3) + INTERVAL timeout_ms * 1000 MICROSECOND;

    -- More locks let others find this session. The agent ends it after the deadline, which the name of the first
    -- shows in fifths of a second. The next three show when the branch began, and two bytes of its run's hash, so that
    -- the agent can ask whether the run has ended. By the last, a library ends a statement that its driver has abandoned.
    SET @concordat_deadline_lock = CONCAT_WS(':', 'concordat', CRC32(application), CONNECTION_ID(),
      TIMESTAMPDIFF(MICROSECOND, '2000-01-01', @concordat_deadline) DIV 200000);
    SET @concordat_start_lock = CONCAT(SUBSTRING_INDEX(@concordat_deadline_lock, ':', 3), ':s',
      TIMESTAMPDIFF(MICROSECOND, '2000-01-01', UTC_TIMESTAMP(3)) DIV 200000);
    SET @concordat_tag_lock_1 = CONCAT(@concordat_start_lock, ':1', SUBSTRING(SHA2(run, 256), 1, 2)),
      @concordat_tag_lock_2 = CONCAT(@concordat_start_lock, ':2', SUBSTRING(SHA2(run, 256), 3, 2)),
      @concordat_branch = CONCAT(run, ':', prefix, ':', timeout_ms, ':', LEFT(SHA2(CONCAT(UUID(), RAND()), 256), 12));
    DO GET_LOCK(@concordat_deadline_lock, 0), GET_LOCK(@concordat_tag_lock_1, 0), GET_LOCK(@concordat_tag_lock_2, 0),
      GET_LOCK(@concordat_start_lock, 0), GET_LOCK(SUBSTRING_INDEX(@concordat_branch, ':', -3), 0);

    -- The agent can finish a prepared branch only if XA PREPARE has detached it from this session.
    /*!80000 IF NOT @concordat_detaches THEN
      BEGIN
        DECLARE EXIT HANDLER FOR 1227 SIGNAL SQLSTATE 'YC002'
          SET MESSAGE_TEXT = 'concordat: xa_detach_on_prepare is OFF: as an administrator, run SET PERSIST xa_detach_on_prepare = ON, then reconnect';
        SET SESSION xa_detach_on_prepare = 1;
      END;
    END IF; */

    SELECT CONVERT(CONCAT(chosen, '=', @concordat_branch) USING ascii) AS receipt LIMIT 1;
  END;
END//

-- Called after XA START if the branch will stay open over several calls. InnoDB joins a transaction at the first use
-- of a table. A rollback to a savepoint from before that ends InnoDB's whole transaction, with the locks and the
-- snapshot that protect a call's reads. So this uses a table first. It reads no row, and so takes no snapshot.
CREATE /*M! OR REPLACE */ PROCEDURE concordat_hold_branch()
SQL SECURITY INVOKER
BEGIN
  DECLARE unused INT;
  SELECT COUNT(*) INTO unused FROM concordat_owner WHERE participant IS NULL LIMIT 1;

  -- A branch that starts again for a new snapshot has saved its variables already.
  IF @concordat_held IS NULL THEN
    CALL concordat_copy_variables('save');
    SET @concordat_held = TRUE;
  END IF;
END//

-- Ends one call of a held branch. The next call may be for another tenant, so it gets the user variables with which the
-- branch began, whatever a stored routine or trigger has set since.
CREATE /*M! OR REPLACE */ PROCEDURE concordat_end_call()
SQL SECURITY INVOKER
BEGIN
  IF @concordat_held THEN
    CALL concordat_copy_variables('restore');
  END IF;
END//

-- Writes the marker: a row that commits with the branch, and so tells afterwards whether the branch has committed.
-- The agent keeps the marker of a watched branch for longer, because the application will ask for its outcome.
CREATE /*M! OR REPLACE */ PROCEDURE concordat_mark_branch(watched BOOLEAN)
SQL SECURITY INVOKER
BEGIN
  -- Outside the branch, the marker would prove a commit that did not happen. XA START fails with 1399 only in an XA transaction.
  probe: BEGIN
    DECLARE EXIT HANDLER FOR 1399 BEGIN END;
    BEGIN
      DECLARE EXIT HANDLER FOR 1400, 1440 BEGIN END;
      XA START 'concordat';
      XA END 'concordat';
      XA ROLLBACK 'concordat';
    END;
    SIGNAL SQLSTATE 'YC003' SET MESSAGE_TEXT = 'concordat: the application has ended the transaction of the branch';
  END probe;
  IF @concordat_branch IS NULL THEN
    SIGNAL SQLSTATE 'YC003' SET MESSAGE_TEXT = 'concordat: this session has no branch: call concordat_begin_branch first';
  END IF;

  -- After a restart or failover, the cluster admits the server by itself within seconds, so a retry can help. Libraries
  -- take error 1020 for a conflict. But the cluster turns to no replica, nor to a copy under another name.
  IF NOT (@concordat_admitted <=> @concordat_instance) THEN
    IF CONCAT(@@read_only) NOT IN ('0', 'OFF') OR LEFT(@concordat_admitted, 9) <> LEFT(@concordat_instance, 9) THEN
      SIGNAL SQLSTATE 'YC002' SET MESSAGE_TEXT = 'concordat: a read-only replica or a copy cannot prepare a branch: connect to the primary';
    END IF;
    SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1020,
      MESSAGE_TEXT = 'concordat: this server is not admitted since its restart or failover: retry; if this lasts, see concordat alerts';
  END IF;

  -- Without unique_checks, MariaDB may lock a whole table that is empty.
  /*M! SET STATEMENT unique_checks = 1 FOR */
  INSERT INTO concordat_marker (branch, participant, independent, watched, deadline)
    VALUES (@concordat_branch, @concordat_participant, @concordat_independent, watched IS TRUE, @concordat_deadline);

  -- With this, XA PREPARE detaches the branch from the session, as it does in MySQL.
  /*M! SET SESSION pseudo_slave_mode = 1; */
END//

-- Returns prepared, committed or absent. A marker that only a dirty read sees belongs to a prepared branch.
-- Absence proves a rollback only on the admitted instance, in the branch's epoch or a later one. A replica or a server that
-- is not checked yet may lag, and a former primary lacks the branches of its successor. Those return unknown instead.
CREATE /*M! OR REPLACE */ PROCEDURE concordat_branch_outcome(name VARCHAR(255) CHARACTER SET ascii)
SQL SECURITY INVOKER
BEGIN
  -- An owner is concordat.CLUSTER.PARTICIPANT.GENERATION.EPOCH, with the numbers in base 36.
  DECLARE branch_owner VARBINARY(255) DEFAULT SUBSTRING_INDEX(SUBSTRING_INDEX(name, ':', 3), ':', -1);
  DECLARE admitted, written, visible INT;

  CALL concordat_find_instance(SUBSTRING(DATABASE(), LENGTH('concordat_') + 1));
  SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED;
  BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION
    BEGIN
      ROLLBACK AND NO CHAIN NO RELEASE;
      RESIGNAL;
    END;

    -- The admission is read first, so that a promotion between the steps does no harm.
    START TRANSACTION READ ONLY;
    SELECT COUNT(*) INTO admitted FROM concordat_owner
      WHERE instance = @concordat_instance AND CONCAT(@@read_only) IN ('0', 'OFF')
        AND SUBSTRING_INDEX(owner, '.', 3) = SUBSTRING_INDEX(branch_owner, '.', 3)
        AND LPAD(SUBSTRING_INDEX(owner, '.', -1), 7, '0') >= LPAD(SUBSTRING_INDEX(branch_owner, '.', -1), 7, '0') LIMIT 1;
    SELECT COUNT(*) INTO written FROM concordat_marker WHERE branch = name LIMIT 1;
    COMMIT AND NO CHAIN NO RELEASE;

    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    SELECT COUNT(*) INTO visible FROM concordat_marker WHERE branch = name LIMIT 1;
    COMMIT AND NO CHAIN NO RELEASE;
  END;

  SELECT CASE WHEN visible THEN 'committed' WHEN written THEN 'prepared' WHEN admitted THEN 'absent' ELSE 'unknown' END AS outcome LIMIT 1;
END//

-- Returns this database's participants, separated by "+", if the isolation level promises to prevent lost updates.
-- NULL stands for the session's level. A write in a later branch would break that promise, so libraries refuse it.
-- A read replica promises nothing about writes on its primary.
CREATE /*M! OR REPLACE */ PROCEDURE concordat_protected_reads(level VARCHAR(32) CHARACTER SET ascii)
SQL SECURITY INVOKER
BEGIN
  DECLARE chosen VARCHAR(32) CHARACTER SET ascii DEFAULT REPLACE(/*M! @@tx_isolation */ /*!80000 @@transaction_isolation */, '-', ' ');
  DECLARE application VARBINARY(256) DEFAULT SUBSTRING(DATABASE(), LENGTH('concordat_') + 1);
  DECLARE snapshots BOOLEAN DEFAULT FALSE;
  DECLARE participants TEXT CHARACTER SET ascii;

  SET chosen = LOWER(COALESCE(level, chosen));
  /*M! BEGIN
    DECLARE CONTINUE HANDLER FOR 1193 BEGIN END;
    EXECUTE IMMEDIATE 'SET @concordat_snapshots = @@innodb_snapshot_isolation';
    SET snapshots = @concordat_snapshots IS TRUE, @concordat_snapshots = NULL;
  END; */

  IF chosen = 'serializable' OR (chosen = 'repeatable read' AND snapshots) THEN
    CALL concordat_find_instance(application);
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    SELECT GROUP_CONCAT(participant ORDER BY participant SEPARATOR '+') INTO participants FROM concordat_owner
      WHERE instance = @concordat_instance OR CONCAT(@@read_only) IN ('0', 'OFF') LIMIT 1;
    COMMIT AND NO CHAIN NO RELEASE;
  END IF;
  SELECT COALESCE(participants, '') AS participants LIMIT 1;
END//

DELIMITER ;
