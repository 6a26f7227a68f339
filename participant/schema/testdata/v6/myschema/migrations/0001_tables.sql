-- These servers cannot roll DDL back, so every statement of a migration must be safe to repeat.

-- One row per migration that has run. Agents that were made for a version below oldest_agent refuse the schema.
CREATE TABLE IF NOT EXISTS concordat_migration (
  version INT NOT NULL PRIMARY KEY,
  oldest_agent INT NOT NULL,
  applied_at TIMESTAMP NOT NULL DEFAULT CURRENT_TIMESTAMP
) ENGINE=InnoDB;

-- One row per participant. instance is the server that may prepare branches, and epoch its number. The watermark is a
-- position in the cluster's log up to which this server has all commits; after a failover, the cluster checks the later ones.
-- stamp is set only while a restore point is created. flushes is only written, to flush the log.
CREATE TABLE IF NOT EXISTS concordat_participant (
  name VARBINARY(64) NOT NULL PRIMARY KEY,
  incarnation VARBINARY(64) NOT NULL,
  cluster_id VARBINARY(64) NOT NULL DEFAULT '',
  generation INT UNSIGNED NOT NULL DEFAULT 0,
  term BIGINT UNSIGNED NOT NULL DEFAULT 0,
  floor_generation INT UNSIGNED NOT NULL DEFAULT 0,
  floor_term BIGINT UNSIGNED NOT NULL DEFAULT 0,
  floor_sequence BIGINT UNSIGNED NOT NULL DEFAULT 0,
  instance VARBINARY(128) NOT NULL DEFAULT '',
  epoch INT UNSIGNED NOT NULL DEFAULT 0,
  watermark BIGINT UNSIGNED NOT NULL DEFAULT 0,
  watermark_ms BIGINT NOT NULL DEFAULT 0,
  unchecked_below INT UNSIGNED NOT NULL DEFAULT 0,
  stamp VARBINARY(32) NOT NULL DEFAULT '',
  flushes BIGINT UNSIGNED NOT NULL DEFAULT 0
) ENGINE=InnoDB;

-- One row per submitted transaction. A branch locks it, and its write proves the commit.
CREATE TABLE IF NOT EXISTS concordat_entry (
  participant VARBINARY(64) NOT NULL,
  id VARBINARY(48) NOT NULL,
  body MEDIUMBLOB NOT NULL,
  branch VARBINARY(128) NOT NULL DEFAULT '',
  session BIGINT UNSIGNED NOT NULL DEFAULT 0,
  result MEDIUMBLOB,
  created_at TIMESTAMP NOT NULL DEFAULT CURRENT_TIMESTAMP,
  PRIMARY KEY (participant, id)
) ENGINE=InnoDB;

-- Changes to an entry while a branch has it locked.
CREATE TABLE IF NOT EXISTS concordat_overlay (
  participant VARBINARY(64) NOT NULL,
  id VARBINARY(48) NOT NULL,
  body MEDIUMBLOB NOT NULL,
  PRIMARY KEY (participant, id)
) ENGINE=InnoDB;

-- What applications may read about a participant. closed is an instance that takes no new branches,
-- because the schema is being removed, the server has been replaced, or the application's schema is being changed.
-- In the last case, migrating names that instance too.
CREATE TABLE IF NOT EXISTS concordat_owner (
  participant VARBINARY(64) NOT NULL PRIMARY KEY,
  owner VARBINARY(64) NOT NULL,
  instance VARBINARY(128) NOT NULL,
  closed VARBINARY(128),
  migrating VARBINARY(128)
) ENGINE=InnoDB;

-- One row per branch of an application. deadline is the end of its timeout. watched_until is NULL unless the
-- application will ask for the outcome. Both are in UTC.
CREATE TABLE IF NOT EXISTS concordat_marker (
  branch VARBINARY(129) NOT NULL PRIMARY KEY,
  participant VARBINARY(64) NOT NULL,
  independent BOOLEAN NOT NULL,
  watched_until DATETIME(3),
  deadline DATETIME(3) NOT NULL
) ENGINE=InnoDB;

-- What setup has allowed on MariaDB: each release series on which branches may run, such as 'MariaDB 11.8', and
-- 'experimental' once the administrator has accepted MariaDB's risks. Only administrators can write it.
CREATE TABLE IF NOT EXISTS concordat_allowed (
  name VARBINARY(64) NOT NULL PRIMARY KEY
) ENGINE=InnoDB;

INSERT IGNORE INTO concordat_migration (version, oldest_agent) VALUES (1, 1);
