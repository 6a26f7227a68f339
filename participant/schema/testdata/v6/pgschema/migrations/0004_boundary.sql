-- A row that is inserted here queues an event between the deferred triggers of two local transactions, and is deleted at
-- once. The table is unlogged, so no publication includes it. Truncating it would lock out branches.
CREATE UNLOGGED TABLE concordat.boundary (id uuid PRIMARY KEY) WITH (vacuum_truncate = off);

CREATE FUNCTION concordat.cross_boundary() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'; -- the routines replace it
CREATE CONSTRAINT TRIGGER boundary AFTER INSERT ON concordat.boundary INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION concordat.cross_boundary();
ALTER TABLE concordat.boundary ENABLE ALWAYS TRIGGER boundary;

-- From this version on, concordat.acceptance has the name 'debug' while the database accepts the timeouts of 'concordat dev --debug'.
INSERT INTO concordat.migration (version, oldest_agent) VALUES (4, 1);
