// The step `traced`: a tracer that wraps pg's `query`, as those of APM vendors do.

import pg from "pg";

/** Runs work, and reports the row count or the SQLSTATE of each statement that names the table `accounts`. */
export async function traced(report: (outcome: unknown) => void, work: () => Promise<void>): Promise<void> {
  const { prototype } = pg.Client;
  const original = prototype.query;

  Reflect.set(prototype, "query", async function (this: pg.Client, config: string | pg.QueryConfig, values: unknown) {
    // Like a tracer that adds a comment, this one passes on a copy.
    const copy = typeof config === "string" ? { text: config } : { ...config };
    const note = copy.text.includes("accounts") ? report : () => {};
    try {
      const result: pg.QueryResult = await Reflect.apply(original, this, [copy, values]);
      note(result.rowCount);
      return result;
    } catch (error) {
      note(Object(error).code);
      throw error;
    }
  });
  try {
    await work();
  } finally {
    prototype.query = original;
  }
}
