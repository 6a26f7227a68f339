// Recent interactive transactions, also those that rolled back and so are not in the log. The URL's parameters are
// those of GET /v1/reports.

import { query } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { badge, card, heading, href, loaded, pointsAtRow, stateBadge, table, transactionLink } from '../widgets.js';

export const failureText = ({ failure, participant }) => failure ? format.words(failure) + (participant ? ` at ${participant}` : '') : format.dash;

export const databasesText = ({ participants }) => participants?.join(', ') ?? format.dash;

// Links to a transaction under its name in the application, if it has one.
export const namedLink = ({ id, name }) => name ? h('a', { href: href('transaction', { id }), title: id }, name) : transactionLink(id);

// Nobody has reported an abandoned run, so its caller, duration and retries are unknown.
const ifReported = (t, value) => t.caller ? value : format.dash;

const columns = [
  ['Name', 'wrap', namedLink],
  ['State', 'state', (t) => stateBadge(`STATE_${t.state}`)],
  ['Databases', 'wrap dim', databasesText],
  ['Last failure', 'wrap', failureText],
  ['Retries', 'tiny dim', (t) => ifReported(t, t.retries)],
  ['Duration', 'narrow dim', (t) => ifReported(t, format.duration(t.seconds))],
  ['Caller', 'dim optional', (t) => ifReported(t, t.caller)],
  ['Ended', 'narrow dim optional', (t) => format.time(t.ended)],
];

function recent(parameters) {
  return query('interactive', parameters, pointsAtRow() ? Infinity : 2);
}

export function interactive(parameters) {
  const tab = (title, failed) => h('a', { href: href('interactive', { ...parameters, failed }), 'aria-current': failed === parameters.failed }, title);
  return [
    heading('Interactive transactions', 'Recent transactions reported by each caller since this leader was elected'),
    h('div.row.filters', h('nav.tabs', { 'aria-label': 'States' }, tab('All'), tab('Rolled back or retried', 'true'))),
    loaded(recent(parameters), ({ rows, more }) => [
      h('div.card', table(columns, rows, 'No matching transactions have been reported to this leader.')),
      more && !parameters.limit && h('div.row', h('a.button', { href: href('interactive', { ...parameters, limit: 1000 }) }, 'Show older')),
    ]),
  ];
}

// A card for the list of the log, which lacks rollbacks, or nothing if no transaction has failed.
export function latestFailures() {
  const rows = recent({ failed: true, limit: 3 }).data?.rows ?? [];
  return rows.length > 0 && card('Rolled back or retried', h('a', { href: href('interactive', { failed: true }) }, 'Show all'), table(columns, rows));
}

// The card for the view of one transaction.
export function reportCard(t) {
  if (t.caller === '') return undefined;
  const databases = [
    databasesText(t),
    t.state === 'ROLLED_BACK' && h('p.note', 'Lists only databases with prepared work or a conflict. A service that declines a request rolls back locally.'),
  ];
  const values = {
    'Name': t.name, 'Databases': databases, 'Last failure': failureText(t),
    'Duration': format.duration(t.seconds), 'Retries': t.retries, 'Caller': t.caller,
  };
  return card('Caller report', '', h('dl.report', Object.entries(values).map(([label, value]) => [h('dt', label), h('dd', value)])));
}

const callColumns = [
  ['Service', 'wrap', ({ service }) => service],
  ['Status', 'state', ({ status }) => badge(status > 0 && status < 400 ? 'good' : 'bad', status || 'No response')],
  ['Duration', 'narrow dim', ({ seconds }) => format.duration(seconds)],
];

// The card with the calls of a transaction that has rolled back, or nothing if it made none.
export function callsCard({ calls, omitted_calls: omitted }) {
  return calls && card('Calls in the last run', omitted && `${format.count(omitted, 'earlier call')} not shown`, table(callColumns, calls));
}
