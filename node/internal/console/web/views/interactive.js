// Recent interactive transactions, also those that rolled back and so are not in the log. The URL's parameters are
// those of GET /v1/reports.

import { query } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { card, heading, href, loaded, stateBadge, table } from '../widgets.js';

const failureText = ({ failure, participant }) => failure ? format.words(failure) + (participant ? ` at ${participant}` : '') : format.dash;

// Nobody has reported an abandoned run, so its caller, duration and retries are unknown.
const ifReported = (t, value) => t.caller ? value : format.dash;

const columns = [
  ['Name', 'wrap', ({ id, name }) => h('a', { href: href('transaction', { id }), title: id }, name || id)],
  ['State', 'state', (t) => stateBadge(`STATE_${t.state}`)],
  ['Last failure', 'wrap', failureText],
  ['Retries', 'tiny dim', (t) => ifReported(t, t.retries)],
  ['Duration', 'narrow dim', (t) => ifReported(t, format.duration(t.seconds))],
  ['Caller', 'medium dim optional', (t) => ifReported(t, t.caller)],
  ['Ended', 'narrow dim optional', (t) => format.time(t.ended)],
];

// A row must not change just before the user opens it.
function recent(parameters) {
  const pointedAt = document.querySelector('tbody a:is(:hover, :focus-visible)');
  return query('interactive', parameters, pointedAt ? Infinity : 2);
}

export function interactive(parameters) {
  const tab = (title, failed) => h('a', { href: href('interactive', { ...parameters, failed }), 'aria-current': failed === parameters.failed }, title);
  return [
    heading('Interactive transactions', 'The latest of each caller, since this leader was elected'),
    h('div.row.filters', h('nav.tabs', { 'aria-label': 'States' }, tab('All'), tab('Rolled back or retried', 'true'))),
    loaded(recent(parameters), ({ rows, more }) => [
      h('div.card', table(columns, rows, 'No application has reported such a transaction to this leader.')),
      more && !parameters.limit && h('div.row', h('a.button', { href: href('interactive', { ...parameters, limit: 1000 }) }, 'Show older')),
    ]),
  ];
}

// A card for other views, or nothing if no transaction has failed.
export function latestFailures() {
  const rows = recent({ failed: true, limit: 3 }).data?.rows ?? [];
  return rows.length > 0 && card('Rolled back or retried', h('a', { href: href('interactive', { failed: true }) }, 'Show all'), table(columns, rows));
}

// The card for the view of one transaction.
export function reportCard(t) {
  const values = { 'Name': t.name, 'Caller': t.caller, 'Duration': format.duration(t.seconds), 'Retries': t.retries, 'Last failure': failureText(t) };
  return t.caller !== '' && card('What its caller reports', '', h('dl.report', Object.entries(values).map(([label, value]) => [h('dt', label), h('dd', value)])));
}
