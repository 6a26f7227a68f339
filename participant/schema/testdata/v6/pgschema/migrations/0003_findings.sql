-- The objects whose findings an administrator has accepted with 'concordat database setup --accept NAME'. The rows with
-- the name 'durability' have the settings that were off at the last setup instead.
-- An object is its description in the check's report, which may be in any encoding. The key is random, as in concordat.setting.
CREATE TABLE concordat.acceptance (
	name   text COLLATE "C" NOT NULL,
	object bytea NOT NULL,
	id     uuid PRIMARY KEY DEFAULT gen_random_uuid()
);

-- Whether the database has code whose error handler could hide a lock timeout. It is a constant, as lists_settings is.
CREATE FUNCTION concordat.has_handlers() RETURNS boolean IMMUTABLE LANGUAGE sql RETURN false;

INSERT INTO concordat.migration (version, oldest_agent) VALUES (3, 1);
