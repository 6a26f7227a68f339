// A survey runs each of a test's requests in a transaction of its own (L13). The request follows the rules of a service,
// but its branches are the ordinary transactions of test mode. They commit as soon as the handler has succeeded, as if
// the caller had committed at once.

import type { Syntax } from "../branch/dialect.js";
import { Reader } from "../localtx/sqltext/quoting.js";
import { shapeOf } from "../localtx/sqltext/tables.js";
import { enter } from "../support/storage.js";
import { messageOf } from "../wire/errors.js";
import { randomName, TEST_TIMEOUT } from "../wire/names.js";
import { reply } from "../wire/reply.js";
import { Survey, site } from "../wire/survey.js";
import { application } from "./application.js";
import { current } from "./context.js";
import { type IncomingRequest, refuseHiddenFailure } from "./incoming.js";
import { Request } from "./request.js";
import type { Route } from "./route.js";

const LOCK_WAIT = 5000;

/** Returns the file that receives the records of a survey, if one is in progress. */
export function surveyFile(): string | undefined {
  return application.isInTestMode ? process.env.CONCORDAT_SURVEY : undefined;
}

const LONGEST_STATEMENT = 64 * 1024;
const recorded = new Set<string>();

/**
 * In a survey, records each kind of statement once, so that the command can find the readers that follow a table.
 * `checkoutSite` is used if a driver's callbacks hide the application's line.
 */
export function recordStatement(sql: string, syntax: Syntax, checkoutSite = ""): void {
  const file = surveyFile();
  if (!file || sql.length > LONGEST_STATEMENT) return;

  const survey = current()?.failures.survey;
  const key = `${file} ${shapeOf(new Reader(syntax).read(sql))} ${survey !== undefined}`;
  if (recorded.has(key)) return;
  recorded.add(key);
  (survey ?? new Survey(file, "")).record("statement", { sql, site: site() || checkoutSite });
}

export class SurveyedRequest implements IncomingRequest {
  readonly joined = true;
  /** The route object of Express, which has a `path`, or of Fastify, which has a `url`. */
  matched?: { path?: unknown; url?: unknown };
  readonly #request: Request;
  readonly #survey: Survey;
  #handlerFailed = false;

  constructor(
    file: string,
    private readonly head: { method: string; path: string },
    private readonly route: Route,
  ) {
    const id = `survey-${randomName(20)}`;
    this.#request = new Request({
      id,
      run: randomName(15),
      timeout: TEST_TIMEOUT,
      lockWait: LOCK_WAIT,
      waits: "long",
      began: Date.now(),
      expires: Date.now() + TEST_TIMEOUT,
      role: "test",
      holdMode: "not asked",
      isolation: route.isolation,
    });
    this.#survey = this.#request.failures.survey = new Survey(file, id);
  }

  get signal(): AbortSignal {
    return this.#request.signal;
  }

  run<T>(work: () => T): T {
    return enter(this.#request, work);
  }

  fail(): void {
    this.#handlerFailed = true;
  }

  cancel(reason: unknown): void {
    this.#request.cancel(reason);
  }

  async finish(status: number, { streaming = false } = {}) {
    const request = this.#request;
    request.responding = streaming;

    const message = await (status < 400 ? this.#commit() : this.#discard()).then(() => "", messageOf);
    const committed = status < 400 && !message;
    if (!committed) await request.rollBack();

    const route = `${this.head.method} ${this.matched?.path ?? this.matched?.url ?? this.head.path}`;
    this.#survey.record("end", { route, status, database: request.usedPool, message });

    await request.effects.runCallbacks(committed ? "commit" : "rollback");
    return { headers: {}, replacement: message && status < 400 ? reply(500, message) : undefined };
  }

  async #commit(): Promise<void> {
    const request = this.#request;
    await request.turns.drain();
    await request.endWork();
    if (this.#handlerFailed) await refuseHiddenFailure(request);

    await request.prepare();
    await request.commit();
  }

  async #discard(): Promise<void> {
    const request = this.#request;
    await request.drainBriefly();
    if (this.route.discardDeclinedWrites || request.failure) return;

    for (const { savepoints } of request.branches.values()) {
      for (const site of savepoints.commits.writeSites) this.#survey.record("discard", { site });
    }
  }
}
