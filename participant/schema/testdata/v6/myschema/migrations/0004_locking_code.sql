-- From this version on, concordat_allowed has a row 'locks PATTERN' for each function or view that locks rows, and the row
-- 'debug' while the database accepts the timeouts of 'concordat dev --debug'.
INSERT IGNORE INTO concordat_migration (version, oldest_agent) VALUES (4, 1);
