-- One row per migration that has run. Agents that were made for a version below oldest_agent refuse the schema.
-- Every table has a primary key, which tools for replication demand. This one includes the time, so that logical
-- replication can copy the rows to a subscriber that was set up, and has the same versions already.
CREATE TABLE concordat.migration (
	version      integer NOT NULL,
	oldest_agent integer NOT NULL,
	applied_at   timestamptz NOT NULL DEFAULT now(),
	PRIMARY KEY (version, applied_at)
);

-- One row per participant: its identity (P14). Agents read it before they settle a branch, so no prepared branch may hold
-- a lock on this table (P17).
-- instance is the server that may prepare branches, and epoch its number. The watermark is a position in the cluster's
-- log up to which this server has all commits; after a failover, the cluster checks the later ones (F1 to F6).
-- stamp is set only while a restore point is created (S6).
CREATE TABLE concordat.participant (
	name            text COLLATE "C" PRIMARY KEY,
	incarnation     text NOT NULL,
	cluster_id      text NOT NULL DEFAULT '',
	generation      bigint NOT NULL DEFAULT 0,
	term            numeric(20) NOT NULL DEFAULT 0,
	floor           bytea NOT NULL DEFAULT '',
	instance        text NOT NULL DEFAULT '',
	epoch           integer NOT NULL DEFAULT 0,
	watermark       bigint NOT NULL DEFAULT 0,
	watermark_ms    bigint NOT NULL DEFAULT 0,
	unchecked_below integer NOT NULL DEFAULT 0,
	stamp           text NOT NULL DEFAULT '',
	agent_role      name NOT NULL DEFAULT current_user
);

-- The part of that row which every application branch reads (A1). It changes rarely, so a long snapshot leaves no dead
-- versions for branches to skip. owner is NULL until the cluster has admitted a first instance.
CREATE TABLE concordat.owner (
	participant text COLLATE "C" PRIMARY KEY,
	owner       text,
	instance    text NOT NULL DEFAULT '',
	agent_role  name NOT NULL DEFAULT current_user
);

-- Without statistics, the planner assumes ten pages, and every branch would go through the index to find the only row.
-- The table changes too rarely for autovacuum to collect them.
ANALYZE concordat.owner;

-- One row per transaction id. A branch locks it, and its write proves the commit.
CREATE TABLE concordat.entry (
	participant text COLLATE "C" NOT NULL,
	id          text COLLATE "C" NOT NULL,
	body        bytea NOT NULL,
	created_at  timestamptz NOT NULL DEFAULT now(),
	PRIMARY KEY (participant, id)
);

-- Changes to an id while a branch has its entry locked.
CREATE TABLE concordat.overlay (
	participant text COLLATE "C" NOT NULL,
	id          text COLLATE "C" NOT NULL,
	body        bytea NOT NULL,
	result      bytea,
	created_at  timestamptz NOT NULL DEFAULT now(),
	PRIMARY KEY (participant, id)
);

-- One row per committed application branch (A8). The table is often empty, and truncating it would lock out branches.
CREATE TABLE concordat.marker (
	participant   text COLLATE "C" NOT NULL,
	branch        text COLLATE "C" PRIMARY KEY,
	watched_until timestamptz,
	created_at    timestamptz NOT NULL DEFAULT now()
) WITH (vacuum_truncate = false);

-- The settings that branches compare, besides role and search_path. scope says for how long a function's change of one
-- lasts. While it is NULL, or two rows disagree, such a change is an error.
-- The key is random, because a subscriber of logical replication may have rows of its own with the same names.
CREATE TABLE concordat.setting (
	name  text COLLATE "C" NOT NULL CHECK (name ~ '^[a-z0-9_.$]{1,200}$' AND name !~ '^concordat[.]|^transaction_(isolation|read_only|deferrable)$'),
	scope text CHECK (scope IN ('transaction', 'session')),
	id    uuid PRIMARY KEY DEFAULT gen_random_uuid()
);

-- Whether that table has a row. 'concordat database setup' replaces this function when the answer changes. It is
-- IMMUTABLE, so the answer is a constant in the plans of begin_branch, and no branch has to read an empty table.
CREATE FUNCTION concordat.lists_settings() RETURNS boolean IMMUTABLE LANGUAGE sql RETURN false;

-- The roles that 'concordat database setup' was given with --app-user: see add_app_users. Roles belong to the server, and
-- several databases may share one agent, so the agent's memberships do not tell whose application a role is.
-- This is a function for the same reason as lists_settings.
CREATE FUNCTION concordat.app_users() RETURNS name[] IMMUTABLE LANGUAGE sql RETURN '{}'::name[];

-- The instance_key() of the instance that takes no new branches, because the schema is being removed or the server has been
-- replaced. It is a sequence because that is read without a snapshot, and set without DDL (M4).
CREATE SEQUENCE concordat.closed_instance MINVALUE 0;

INSERT INTO concordat.migration (version, oldest_agent) VALUES (1, 1);
