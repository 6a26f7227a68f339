// The throughput, commits, faults and latency of each transaction name.

import { query } from '../api.js';
import { age, cluster } from '../cluster.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { badge, href, nameText, steadyCard, table } from '../widgets.js';

const shownAtFirst = 10;

export const queryNames = () => query('names', {}, 2);

const columns = [
  ['Name', 'name', (row) => h('a', { href: transactionsOf(row), title: row.name }, nameText(row.name))],
  ['Caller', 'state dim optional', ({ caller }) => nameText(caller)],
  ['Per second', 'narrow', (row) => format.number(row.per_second)],
  ['Commits', 'narrow', (row) => percentage(row, row.commit_text)],
  ['Faults', 'narrow', faults],
  ['p50 / p99', 'state dim optional', (row) => row.p50_seconds ? `${format.duration(row.p50_seconds)} / ${format.duration(row.p99_seconds)}` : format.dash],
  ['Cause or last result', '', details],
];

const percentage = ({ per_second: rate }, text) => rate > 0 ? text : format.dash;

// A name without transactions in the last minute has no cause, and only its last transaction says whether it works.
function details({ per_second: rate, cause_text: cause, last_result: result, last_ended: ended }) {
  return rate === 0 ? `${format.words(result)} ${format.duration(age(ended))} ago` : format.cause(cause);
}

// The alert waits for the faults to last, so a name can be above its threshold before it is failing.
const alertingShare = 0.1;

function faults(row) {
  const text = percentage(row, row.fault_text);
  if (row.recovering) return h('span', { title: `${text} in the last minute` }, 'Recovering');
  if (row.failing) return badge('bad', text);
  return row.fault_share > alertingShare ? badge('warn', text) : text;
}

// Names beyond the leader's limit have no common one.
function transactionsOf({ name, caller }) {
  const exact = (value) => value === '(other)' ? undefined : value;
  return href('transactions', { reports: true, name: exact(name), caller: exact(caller) });
}

export function namesCard(names, showAll) {
  const hasMore = !showAll && names.data?.rows.length > shownAtFirst;
  const note = hasMore ? h('a', { href: href('overview', { names: 'all' }) }, `Last minute · Show all ${names.data.rows.length}`) : 'Last minute';
  return steadyCard('Transactions by name', note, names, ({ rows }) => table(columns, showAll ? rows : rows.slice(0, shownAtFirst), textIfEmpty()));
}

function textIfEmpty() {
  const { finished, preparing, deciding } = cluster.newest.status;
  if (Number(finished) + Number(preparing) + Number(deciding) === 0) return 'No transactions yet. Each name that your applications use will appear here.';
  return 'This leader has not seen a transaction end recently. The figures start again when the leader changes.';
}

// Returns the end of the headline, or '' if no name is failing.
export function failingText({ data }) {
  const failing = data?.rows.filter((row) => row.failing && !row.recovering) ?? [];
  if (failing.length === 0) return '';
  return failing.length === 1 ? `“${failing[0].name}” is failing` : `“${failing[0].name}” and ${format.count(failing.length - 1, 'other name')} are failing`;
}
