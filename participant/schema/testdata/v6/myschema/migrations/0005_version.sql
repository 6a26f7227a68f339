-- This version changes only PostgreSQL's routines.
INSERT IGNORE INTO concordat_migration (version, oldest_agent) VALUES (5, 1);
