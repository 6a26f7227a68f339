// What the caller of an interactive transaction has reported.

import { h } from '../dom.js';
import * as format from '../format.js';
import { badge, card, table } from '../widgets.js';

export const failureText = ({ failure, participant }) => failure ? format.words(failure).replace('sql', 'SQL') + (participant ? ` at ${participant}` : '') : format.dash;

export const databasesText = ({ participants }) => participants?.join(', ') ?? format.dash;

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

// The card with the calls of a transaction that has rolled back, or nothing if it made none.
export function callsCard({ calls, omitted_calls: omitted }) {
  return calls && card('Calls in the last run', omitted && `${format.count(omitted, 'earlier call')} not shown`, table(callColumns, calls));
}
