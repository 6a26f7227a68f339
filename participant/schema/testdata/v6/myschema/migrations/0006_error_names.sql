-- This version changes only routines.
INSERT IGNORE INTO concordat_migration (version, oldest_agent) VALUES (6, 1);
