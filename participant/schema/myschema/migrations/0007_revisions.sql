-- From this version on, the procedures have a revision of their own. The version keeps earlier setups from replacing them.
INSERT IGNORE INTO concordat_migration (version, oldest_agent) VALUES (7, 1);
