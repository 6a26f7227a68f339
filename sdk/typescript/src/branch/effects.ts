import { SentTexts } from "./sent-texts.js";

/** What the application's statements have done in a branch, over all its calls. It decides how the branch ends. */
export class Effects {
  /** The number of statements that looked like writes. */
  writeStatements = 0;
  /** An INSERT, UPDATE or DELETE has succeeded, so the branch is known to need a prepare. */
  changedRows = false;
  /** A statement other than INSERT, UPDATE, DELETE or REPLACE was sent. */
  queried = false;
  /** A read has named a function or view that locks rows. Such locks last until the global commit only after a prepare. */
  namedLockingCode = false;
  /** In PostgreSQL, the statements until `changedRows` is set. */
  readonly texts = new SentTexts();

  get sentWrite(): boolean {
    return this.writeStatements > 0;
  }
}
