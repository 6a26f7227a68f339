// The throughput, commits, faults and latency of each transaction name.

import { query } from '../api.js';
import { age } from '../cluster.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { badge, card, href, loaded, pointsAtRow, table } from '../widgets.js';
import { failureText } from './interactive.js';

const shownAtFirst = 10;

export const queryNames = () => query('names', {}, pointsAtRow() ? Infinity : 2);

const columns = [
  ['Name', '', (row) => h('a', { href: transactionsOf(row), title: row.name }, row.name)],
  ['Caller', 'state dim optional', ({ caller }) => caller],
  ['Per second', 'narrow', (row) => format.number(row.per_second)],
  ['Commits', 'narrow', (row) => percentage(row, row.commit_share)],
  ['Faults', 'narrow', faults],
  ['p50 / p99', 'state dim optional', (row) => row.p50_seconds ? `${format.duration(row.p50_seconds)} / ${format.duration(row.p99_seconds)}` : format.dash],
  ['Cause or last result', '', details],
];

const percentage = ({ per_second: rate }, share) => rate > 0 ? `${format.number(100 * share)}%` : format.dash;

// A name without transactions in the last minute has no cause, and only its last transaction says whether it works.
function details({ per_second: rate, cause, dependency, last_result: result, last_ended: ended }) {
  if (rate === 0) return h('span.failure', `${format.words(result)} ${format.duration(age(ended))} ago`);
  return h('span.failure', failureText({ failure: cause, participant: dependency }));
}

// The alert waits for the faults to last, so a name can be above its threshold before it is failing.
const alertingShare = 0.1;

function faults(row) {
  const text = percentage(row, row.fault_share);
  if (row.recovering) return h('span', { title: `${text} in the last minute` }, 'Recovering');
  if (row.failing) return badge('bad', text);
  return row.fault_share > alertingShare ? badge('warn', text) : text;
}

// Submitted transactions have no reports, so they are only in the log. Names beyond the leader's limit have no common one.
function transactionsOf({ name, caller }) {
  if (name === '(submitted)') return href('transactions');
  const exact = (value) => value === '(other)' ? undefined : value;
  return href('transactions', { reports: true, name: exact(name), caller: exact(caller) });
}

export function namesCard(names, showAll) {
  const hasMore = !showAll && names.data?.rows.length > shownAtFirst;
  const note = hasMore ? h('a', { href: href('overview', { names: 'all' }) }, `Last minute · Show all ${names.data.rows.length}`) : 'Last minute';
  return card('Transactions by name', note,
    loaded(names, ({ rows }) => table(columns, hasMore ? rows.slice(0, shownAtFirst) : rows, 'No transactions yet. Each name that your applications use will appear here.')));
}

// Returns the end of the headline, or '' if no name is failing.
export function failingText({ data }) {
  const failing = data?.rows.filter((row) => row.failing && !row.recovering) ?? [];
  if (failing.length === 0) return '';
  return failing.length === 1 ? `“${failing[0].name}” is failing` : `“${failing[0].name}” and ${format.count(failing.length - 1, 'other name')} are failing`;
}
