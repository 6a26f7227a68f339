-- From this version on, the routines have a revision of their own. The version keeps earlier setups from replacing them.
INSERT INTO concordat.migration (version, oldest_agent) VALUES (7, 1);
