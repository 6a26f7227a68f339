-- Version 1 exists in two forms, whose procedures differ in MariaDB. Version 2 has the tables of both, and the procedures of the later one.
INSERT IGNORE INTO concordat_migration (version, oldest_agent) VALUES (2, 1);
