// What the leader remembers of a recent transaction, including its caller's report.

import { h } from '../dom.js';
import * as format from '../format.js';
import { badge, card, table } from '../widgets.js';

export const databasesText = ({ participants }) => participants?.join(', ') ?? format.dash;

// The card with what is known about one transaction. The log has its name and caller, and only a report has the rest.
export function summaryCard({ name, caller, ending, interactive: report }, cause) {
  const isReported = Boolean(report?.caller);
  const values = {
    'Name': name,
    'Result': ending && format.words(ending.result),
    [ending?.result === 'commit' ? 'Earlier failure' : 'Cause']: cause && format.cause(cause),
    'Participants': isReported && [
      databasesText(report),
      report.state === 'ROLLED_BACK' && h('p.note', 'Lists only databases with prepared work or a conflict. A service that declines a request rolls back locally.'),
    ],
    'Duration': isReported && format.duration(report.seconds),
    'Retries': isReported && String(report.retries),
    'Caller': caller,
  };
  const known = Object.entries(values).filter(([, value]) => value);
  return known.length > 0 && card('Summary', '', h('dl.report', known.map(([label, value]) => [h('dt', label), h('dd', value)])));
}

// The card that divides the duration of a slow transaction, or nothing for a fast one.
export function timeCard({ time: parts, seconds: total }) {
  return parts && card('Where the time went', format.duration(total), h('ul.spent', parts.map(({ text, seconds }) => h('li',
    h('span', format.sentence(text)), h('span.dim', format.duration(seconds)), h('progress.info', { max: total, value: seconds, 'aria-label': text })))));
}

const receiptNotes = { MISSING: 'No receipt', MISSING_DOWNSTREAM: 'No receipt from a service downstream' };

function callStatus({ status, receipt }) {
  const succeeded = status > 0 && status < 400 && !receipt;
  return [badge(succeeded ? 'good' : 'bad', status || 'No response'), receipt && h('p.note', receiptNotes[receipt])];
}

const callColumns = [
  ['Service', 'wrap', ({ service }) => service],
  ['Status', 'state', callStatus],
  ['Duration', 'narrow dim', ({ seconds }) => format.duration(seconds)],
];

// The card with the calls of a transaction that has rolled back or was slow, or nothing if it made none.
export function callsCard({ calls, omitted_calls: omitted }) {
  return calls && card('Calls in the last run', omitted && `${format.count(omitted, 'earlier call')} not shown`, table(callColumns, calls));
}
