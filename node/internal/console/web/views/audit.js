// The audit log, and the backups that it records.

import { actionButton } from '../actions.js';
import { query } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { badge, card, commandLine, heading, loaded, nameText, pager, table } from '../widgets.js';

const time = ['Time', 'date dim', (r) => format.dateTime(r.time)];
const caller = ['Caller', 'state wrap', (r) => h('span', { title: r.credential }, nameText(r.caller))];
const reason = ['Reason', 'wrap', (r) => r.reason || format.dash];
const result = ['Result', 'wrap', (r) => {
  if (r.result === 'OK') return badge('good', 'Done');
  return r.result ? [badge('bad', 'Failed'), h('p.note', r.result)] : badge('warn', 'Unknown');
}];

export function audit({ before }) {
  const action = ['Action and reason', 'wrap', (r) => [h('strong', nameText(r.method)), h('p.note.mono', r.request), h('p', r.reason)]];
  return [
    heading('Audit log', 'Operator actions and their reasons. The cluster records each action before it runs.'),
    loaded(query('audit', { before }, 3), ({ records, more }) => [
      h('div.card', table([time, caller, action, result], records, 'No operator actions yet.')),
      pager('audit', { before }, 'before', more && records.at(-1).number),
    ]),
  ];
}

export function backups() {
  const node = ['Taken from', 'narrow', (r) => r.recorder];
  const step = (text, command) => h('li', h('p', text), commandLine(command));
  return [
    heading('Backups', 'A backup contains cluster state, but no participant data.', actionButton({ action: 'backup' })),
    card('Latest backups', 'according to the audit log',
      loaded(query('backups', {}, 60), (records) => table([time, caller, node, reason, result], records, 'No backups recorded.'))),
    card('On the command line', '', h('ul.items',
      step('Verify a downloaded file:', 'concordat cluster backup FILE --verify'),
      step('Restore it if every node has lost its data:', 'concordat cluster restore FILE --id n1 --data-dir DIR'))),
  ];
}
