// What is running in the databases, and who waits for whom.

import { h } from '../dom.js';
import * as format from '../format.js';
import { badge, href, notice, participantLink, table, transactionLink } from '../widgets.js';

// A branch is known by its transaction's id, or else by the key of its run.
const runText = ({ id, run_key: key }) => id ? transactionLink(id) : key && h('span.mono', `run ${key}`);

function blockersText({ wait_seconds: seconds, waits_for: blockers = [], hidden_blockers: hidden }) {
  if (seconds === undefined) return format.dash;
  const names = blockers.map((blocker) => runText(blocker) || h('span.mono', `session ${blocker.session}`));
  if (hidden || names.length === 0) names.push('another session');
  return [names.map((name, i) => [i > 0 && ', ', name]), h('p.note', `for ${format.duration(seconds)}`)];
}

const stateTones = { OPEN: 'info', PREPARED: 'warn' };

const columns = [
  ['Transaction', 'name', (s) => [runText(s) || h('span.dim', 'Not a branch'), s.caller && h('p.note', s.caller)]],
  ['Database', 'wrap', (s) => [participantLink(s.participant), h('p.note', `session ${s.session}`)]],
  ['State', 'state', (s) => badge(stateTones[s.state] ?? 'quiet', format.words(s.state))],
  ['Age', 'narrow dim', (s) => format.duration(s.seconds)],
  ['Waiting for', 'wrap', blockersText],
];

export const sessionsTable = (sessions) => table(columns, sessions, 'No branch is open, and no visible session waits for a lock.');

// Draws a response of api/sessions. parameters are those of the page.
export function sessionsList({ sessions, more, unlisted }, parameters) {
  return [
    unlisted.map(({ participant, problem }) => notice('warn', 'The sessions of ', participantLink(participant), ' are missing', problem ? `: ${problem}` : '.')),
    h('div.card', sessionsTable(sessions)),
    more && (parameters.limit
      ? h('p.note', 'More sessions are running than this page shows.')
      : h('div.row', h('a.button', { href: href('transactions', { ...parameters, limit: 1000 }) }, 'Show more'))),
  ];
}
