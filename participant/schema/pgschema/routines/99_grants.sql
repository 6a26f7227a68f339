-- Every role may call the routines, but check_branch and mark_branch admit only this database's applications.
GRANT USAGE ON SCHEMA concordat TO PUBLIC;
GRANT EXECUTE ON ALL ROUTINES IN SCHEMA concordat TO PUBLIC;
GRANT SELECT (participant) ON concordat.owner TO PUBLIC; -- for the error message of begin_branch
GRANT SELECT ON concordat.setting TO PUBLIC;
GRANT SELECT ON concordat.acceptance TO PUBLIC; -- for 'concordat database check'
GRANT SELECT, INSERT, DELETE ON concordat.boundary TO PUBLIC; -- PostgreSQL 18 runs its trigger as the role that inserts
