-- The objects whose findings an administrator has accepted with 'concordat database setup --accept NAME'. The agent cannot
-- see stored code, so the table also has the findings of the last setup about that code, which are not accepted yet.
-- From this version on, concordat_allowed has the row 'handlers' while an error handler in that code could hide a lock timeout.
CREATE TABLE IF NOT EXISTS concordat_finding (
  name        VARBINARY(32) NOT NULL,
  object      VARBINARY(1024) NOT NULL,
  is_accepted BOOLEAN NOT NULL,
  PRIMARY KEY (name, object)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;

INSERT IGNORE INTO concordat_migration (version, oldest_agent) VALUES (3, 1);
