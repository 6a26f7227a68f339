-- This version changes only routines.
INSERT INTO concordat.migration (version, oldest_agent) VALUES (6, 1);
