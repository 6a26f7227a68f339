// What is running in the databases, and who waits for whom.

import { h } from "../dom.js";
import * as format from "../format.js";
import { badge, href, notice, participantLink, table, transactionLink } from "../widgets.js";

/** @typedef {{ id?: string, run_key?: string, session: string }} Named */
/**
 * @typedef {Named & {
 *   participant: string, state: string, seconds: number, caller?: string,
 *   wait_seconds?: number, waits_for?: Named[], hidden_blockers?: number,
 * }} Session
 */

/**
 * A branch is known by its transaction's id, or else by the key of its run.
 * @param {Named} session
 */
const runText = ({ id, run_key: key }) => (id ? transactionLink(id) : key && h("span.mono", `run ${key}`));

/** @param {Session} session */
function blockersText({ wait_seconds: seconds, waits_for: blockers = [], hidden_blockers: hidden }) {
  if (seconds === undefined) return format.dash;
  const names = blockers.map((blocker) => runText(blocker) || h("span.mono", `session ${blocker.session}`));
  if (hidden || names.length === 0) names.push("another session");
  return [names.map((name, i) => [i > 0 && ", ", name]), h("p.note", `for ${format.duration(seconds)}`)];
}

/** @type {Record<string, string>} */
const stateTones = { OPEN: "info", PREPARED: "warn" };

/** @type {[string, string, (session: Session) => unknown][]} */
const columns = [
  ["Transaction", "name", (s) => [runText(s) || h("span.dim", "Not a branch"), s.caller && h("p.note", s.caller)]],
  ["Database", "wrap", (s) => [participantLink(s.participant), h("p.note", `session ${s.session}`)]],
  ["State", "state", (s) => badge(stateTones[s.state] ?? "quiet", format.words(s.state))],
  ["Age", "narrow dim", (s) => format.duration(s.seconds)],
  ["Waiting for", "wrap", blockersText],
];

/** @param {Session[]} sessions */
export const sessionsTable = (sessions) =>
  table(columns, sessions, "No branch is open, and no visible session waits for a lock.");

/**
 * Draws a response of api/sessions.
 * @param {{ sessions: Session[], more?: boolean, unlisted: { participant: string, problem?: string }[] }} response
 * @param {Record<string, string>} parameters those of the page
 */
export function sessionsList({ sessions, more, unlisted }, parameters) {
  return [
    unlisted.map(({ participant, problem }) =>
      notice("warn", "The sessions of ", participantLink(participant), " are missing", problem ? `: ${problem}` : "."),
    ),
    h("div.card", sessionsTable(sessions)),
    more &&
      (parameters.limit
        ? h("p.note", "More sessions are running than this page shows.")
        : h("div.row", h("a.button", { href: href("transactions", { ...parameters, limit: 1000 }) }, "Show more"))),
  ];
}
