-- Routines of earlier revisions that no supported library calls.
DROP ROUTINE IF EXISTS concordat.run_earlier_triggers(text);
DROP ROUTINE IF EXISTS concordat.set_has_handlers(boolean);
