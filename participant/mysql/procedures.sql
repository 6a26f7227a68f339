CREATE /*M! OR REPLACE */ PROCEDURE concordat_end_branch()
SQL SECURITY INVOKER COMMENT '{version}'
BEGIN
  -- MariaDB warns when pseudo_slave_mode ends.
  DECLARE CONTINUE HANDLER FOR SQLWARNING BEGIN END;
  IF @concordat_lock IS NOT NULL THEN
    DO RELEASE_LOCK(@concordat_lock), IF(@concordat_branch IS NULL, 0, RELEASE_LOCK(SUBSTRING_INDEX(@concordat_branch, ':', -3)) + RELEASE_LOCK({deadline lock}));
    SET SESSION innodb_lock_wait_timeout = @concordat_row_wait, lock_wait_timeout = @concordat_table_wait, wait_timeout = @concordat_idle,
      /*M! max_statement_time */ /*!80000 max_execution_time */ = @concordat_statement;
    /*M! IF @concordat_idle_any + @concordat_idle_read + @concordat_idle_write > 0 THEN
      SET SESSION idle_transaction_timeout = @concordat_idle_any, idle_readonly_transaction_timeout = @concordat_idle_read,
        idle_write_transaction_timeout = @concordat_idle_write;
    END IF; */
    IF @concordat_detaches <> /*M! @@pseudo_slave_mode */ /*!80000 @@xa_detach_on_prepare */ THEN
      SET SESSION /*M! pseudo_slave_mode */ /*!80000 xa_detach_on_prepare */ = 0;
    END IF;
    -- The server runs each assignment of a SET as a statement, so these procedures assign user variables with SELECT.
    SELECT NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL /*M! , NULL, NULL, NULL */
      INTO @concordat_lock, @concordat_branch, @concordat_participant, @concordat_independent, @concordat_deadline, @concordat_detaches,
      @concordat_row_wait, @concordat_table_wait, @concordat_idle, @concordat_statement
      /*M! , @concordat_idle_any, @concordat_idle_read, @concordat_idle_write */ FROM DUAL LIMIT 1;
  END IF;
END//

CREATE /*M! OR REPLACE */ PROCEDURE concordat_refuse_session_locks()
SQL SECURITY INVOKER COMMENT '{version}'
BEGIN
  IF RELEASE_ALL_LOCKS() > 0 THEN
    SIGNAL SQLSTATE 'YC004'
      SET MESSAGE_TEXT = 'concordat: a session lock (GET_LOCK) cannot last until the global commit: use a row lock (SELECT ... FOR UPDATE)';
  END IF;
END//

CREATE /*M! OR REPLACE */ PROCEDURE concordat_begin_branch(run VARCHAR(255) CHARACTER SET ascii, timeout_ms INT, lock_timeout_ms INT,
  is_independent BOOLEAN, named VARCHAR(255) CHARACTER SET ascii)
SQL SECURITY INVOKER COMMENT '{version}'
BEGIN
  -- An ordinary branch holds the user-level lock with this name and the suffix 0. An independent one holds one of 1 to 64.
  DECLARE locks VARBINARY(60) DEFAULT CONCAT('concordat:', LEFT(SHA2(CONCAT(CAST(DATABASE() AS BINARY), '/', run), 256), 32), ':');
  DECLARE slot INT DEFAULT IF(is_independent, 1, 0);
  DECLARE seconds INT UNSIGNED DEFAULT (GREATEST(timeout_ms, 1) + 999) DIV 1000;
  DECLARE lock_seconds INT DEFAULT GREATEST(lock_timeout_ms DIV 1000, /*M! 0 */ /*!80000 1 */);
  DECLARE owners, running, marked, accepted INT;
  DECLARE chosen, prefix VARBINARY(64);
  DECLARE problem VARBINARY(255);

  IF (run REGEXP '\\A(?![.]+:)[A-Za-z0-9._-]{1,48}:[A-Za-z0-9]{8,15}\\z' AND timeout_ms BETWEEN 1 AND 60000
      AND lock_timeout_ms BETWEEN 1 AND 60000 AND is_independent IS NOT NULL) IS NOT TRUE THEN
    SIGNAL SQLSTATE '22023' SET MESSAGE_TEXT = 'concordat: concordat_begin_branch takes ID:RUN, two timeouts of 1 to 60000 ms, a boolean, and a participant or NULL';
  END IF;
  -- This fails if the session is in a transaction, which START TRANSACTION would commit.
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
    SELECT CONCAT(locks, slot), @@innodb_lock_wait_timeout, @@lock_wait_timeout, @@wait_timeout,
      /*M! @@max_statement_time, @@pseudo_slave_mode, @@idle_transaction_timeout, @@idle_readonly_transaction_timeout, @@idle_write_transaction_timeout */
      /*!80000 @@max_execution_time, @@xa_detach_on_prepare */
      INTO @concordat_lock, @concordat_row_wait, @concordat_table_wait, @concordat_idle, @concordat_statement, @concordat_detaches
      /*M! , @concordat_idle_any, @concordat_idle_read, @concordat_idle_write */ FROM DUAL LIMIT 1;

    -- A branch writes its marker before it releases its lock, so look at the locks first.
    SET running = NOT GET_LOCK(@concordat_lock, 0);
    WHILE running AND slot BETWEEN 1 AND 63 DO
      SET slot = slot + 1, @concordat_lock = CONCAT(locks, slot), running = NOT GET_LOCK(@concordat_lock, 0);
    END WHILE;
    SET running = running OR IF(is_independent, IS_USED_LOCK(CONCAT(locks, 0)), COALESCE({independent locks})) IS NOT NULL;
    SELECT COUNT(*), MIN(participant), MIN(owner), MIN(server = {server})
      INTO owners, chosen, prefix, accepted FROM concordat_owner WHERE named IS NULL OR participant = named LIMIT 1;
    SELECT COUNT(*) INTO marked FROM concordat_marker
      WHERE branch > CONCAT(run, ':') AND branch < CONCAT(run, ';') AND NOT (independent AND is_independent) LIMIT 1;
    COMMIT AND NO CHAIN NO RELEASE;

    IF owners <> 1 OR prefix = '' OR NOT accepted THEN
      SET problem = LEFT(CONCAT('concordat: ', CASE
        WHEN owners > 1 THEN 'this database has several participants: name one of those in the table concordat_owner'
        WHEN owners = 0 THEN CONCAT('no agent serves this database: run concordat agent mysql --name ', COALESCE(named, 'NAME'))
        WHEN NOT accepted THEN CONCAT('a copy or restored database: check it, then run concordat participants accept-instance ', chosen)
        ELSE CONCAT(chosen, ' is not registered, or its incarnation is not accepted: run concordat doctor')
        END), /*M! 255 */ /*!80000 128 */);
      SIGNAL SQLSTATE 'YC002' SET MESSAGE_TEXT = problem;
    END IF;
    IF running IS NOT FALSE OR marked THEN
      SET problem = LEFT(CONCAT('concordat: second call to participant ', chosen, ': ',
        IF(slot = 64, 'the run has 64 independent calls in progress', 'merge the calls, or declare them independent')), /*M! 255 */ /*!80000 128 */);
      SIGNAL SQLSTATE 'YC001' SET MESSAGE_TEXT = problem;
    END IF;

    SET SESSION innodb_lock_wait_timeout = CAST(LEAST(@@innodb_lock_wait_timeout, lock_seconds) AS UNSIGNED),
      lock_wait_timeout = CAST(LEAST(@@lock_wait_timeout, lock_seconds) AS UNSIGNED), wait_timeout = LEAST(@@wait_timeout, seconds),
      /*M! max_statement_time = IF(@@max_statement_time = 0, seconds, LEAST(@@max_statement_time, seconds)) */
      /*!80000 max_execution_time = CAST(IF(@@max_execution_time = 0, timeout_ms, LEAST(@@max_execution_time, timeout_ms)) AS UNSIGNED) */;
    -- In a transaction, MariaDB's idle timeouts replace wait_timeout unless they are 0.
    /*M! IF @concordat_idle_any + @concordat_idle_read + @concordat_idle_write > 0 THEN
      SET SESSION idle_transaction_timeout = LEAST(@@idle_transaction_timeout, seconds),
        idle_readonly_transaction_timeout = LEAST(@@idle_readonly_transaction_timeout, seconds),
        idle_write_transaction_timeout = LEAST(@@idle_write_transaction_timeout, seconds);
    END IF; */
    SELECT chosen, is_independent, UTC_TIMESTAMP(3) + INTERVAL timeout_ms * 1000 MICROSECOND,
      CONCAT(run, ':', prefix, ':', timeout_ms, ':', LEFT(SHA2(CONCAT(UUID(), RAND()), 256), 12))
      INTO @concordat_participant, @concordat_independent, @concordat_deadline, @concordat_branch FROM DUAL LIMIT 1;
    -- By the first lock a library finds the session, to end a statement that its driver has abandoned. By the second, the agent does.
    DO GET_LOCK(SUBSTRING_INDEX(@concordat_branch, ':', -3), 0), GET_LOCK({deadline lock}, 0);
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

CREATE /*M! OR REPLACE */ PROCEDURE concordat_mark_branch(watched BOOLEAN)
SQL SECURITY INVOKER COMMENT '{version}'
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
  -- Without unique_checks, MariaDB may lock a whole table that is empty.
  /*M! SET STATEMENT unique_checks = 1 FOR */
  INSERT INTO concordat_marker (branch, participant, independent, watched, deadline)
    VALUES (@concordat_branch, @concordat_participant, @concordat_independent, watched IS TRUE, @concordat_deadline);
  -- With this, XA PREPARE detaches the branch from the session, as it does in MySQL.
  /*M! SET SESSION pseudo_slave_mode = 1; */
END//

CREATE /*M! OR REPLACE */ PROCEDURE concordat_branch_outcome(name VARCHAR(255) CHARACTER SET ascii)
SQL SECURITY INVOKER COMMENT '{version}'
BEGIN
  DECLARE written, visible INT;
  SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED;
  BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION
    BEGIN
      ROLLBACK AND NO CHAIN NO RELEASE;
      RESIGNAL;
    END;
    SELECT COUNT(*) INTO written FROM concordat_marker WHERE branch = name LIMIT 1;
    COMMIT AND NO CHAIN NO RELEASE;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    SELECT COUNT(*) INTO visible FROM concordat_marker WHERE branch = name LIMIT 1;
    COMMIT AND NO CHAIN NO RELEASE;
  END;
  SELECT CASE WHEN visible THEN 'committed' WHEN written THEN 'prepared' ELSE 'absent' END AS outcome LIMIT 1;
END//
