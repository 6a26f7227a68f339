// The list of transactions. The URL's parameters are those of GET /v1/transactions or, with failed or reports, of GET /v1/reports.

import { query, refresh } from '../api.js';
import { age, cluster } from '../cluster.js';
import { h, redraw } from '../dom.js';
import * as format from '../format.js';
import { badge, heading, href, loaded, pager, pointsAtRow, stateBadge, table, transactionLink } from '../widgets.js';
import { databasesText, failureText } from './interactive.js';

export const columns = {
  id: ['Transaction', '', ({ id, name }) => name ? h('a', { href: href('transaction', { id }), title: id }, name) : transactionLink(id)],
  state: ['State', 'medium', (t) => t.needs_operator ? badge('bad', 'Needs operator') : stateBadge(t.state)],
  waiting: ['Waiting for', '', (t) => t.waiting?.join(', ') ?? format.dash],
  participants: ['Participants', 'dim optional', databasesText],
  detail: ['Problem', '', problem],
  caller: ['Caller', 'state dim optional', (t) => t.caller ?? format.dash],
  time: ['Time', 'date dim', (t) => format.dateTime(t.time)],
  duration: ['Open for', 'narrow dim', (t) => format.duration(age(t.time))], // of an unfinished transaction, since its Submit
};

// The transactions of one name differ only in these.
const reportColumns = {
  id: ['Transaction', 'wrap', ({ id }) => transactionLink(id)],
  duration: ['Duration', 'narrow dim', ({ report }) => format.duration(report.seconds || undefined)],
};

// Every commit waits for its databases, normally for well under this many seconds.
const normalWait = 2;

function problem({ waiting, time, reason, report }) {
  if (waiting && age(time) > normalWait) return h('em', `Waiting for ${waiting.join(', ')}`);
  if (reason) return h('span', { title: reason }, reason);
  if (!report) return format.dash;

  const text = failureText(report) + (report.retries > 0 ? ', retried' : '') + lastCallText(report);
  return h('span.failure', { title: text }, text);
}

function lastCallText({ calls }) {
  if (!calls) return '';
  const { service, status } = calls.at(-1);
  return status ? `: ${status} from ${service}` : `: no response from ${service}`;
}

const tabs = {
  'All': {},
  'Unfinished': { state: 'unfinished' },
  'Settling': { state: 'committing,aborting' },
  'Needs operator': { needs_operator: 'true' },
  'Committed': { state: 'committed' },
  'Aborted': { state: 'aborted' },
  'Rolled back or retried': { failed: 'true' },
};

let paused = false;

const listsReports = ({ failed, reports }) => Boolean(failed || reports);

export function transactions(parameters) {
  const { failed, participant, limit } = parameters;
  const list = listsReports(parameters)
    ? query('reports', { failed, participant, limit, name: parameters.name, caller: parameters.caller })
    : query('transactions', { order: 'newest', ...parameters });
  const held = paused || pointsAtRow();
  list.seconds = held ? Infinity : interval(parameters, list.took);
  const { finished, preparing, deciding } = cluster.newest.status;
  const { id, state, participants, detail, caller, time } = columns;
  const shown = parameters.reports && parameters.name
    ? [reportColumns.id, state, participants, detail, reportColumns.duration, time]
    : [id, state, participants, detail, caller, time];
  return [
    heading('Transactions', `In the cluster's log: ${format.number(Number(preparing) + Number(deciding))} unfinished, ${format.number(finished)} finished`,
      h('span.note.pace', held ? 'Paused' : `Updates every ${list.seconds} s`),
      h('button', { onclick: refresh }, 'Refresh'),
      h('button', { 'aria-pressed': String(paused), onclick: togglePause }, 'Pause')),
    filters(parameters),
    scopeNote(parameters),
    loaded(list, ({ rows, next, more }) => [
      h('div.card', table(shown, rows, 'No transactions match these filters.')),
      !listsReports(parameters) && pager('transactions', parameters, 'after', next),
      more && !limit && h('div.row', h('a.button', { href: href('transactions', { ...parameters, limit: 1000 }) }, 'Show older')),
    ]),
  ];
}

function scopeNote({ reports, name, caller }) {
  if (reports) {
    return h('p.note', 'The latest transactions', name && [' named ', h('strong', name)], caller && ` of ${caller}`, '. ',
      h('a', { href: href('transactions') }, 'Show all names'));
  }
  return h('p.note', 'Transactions that roll back before their commit never reach the log. Only the latest appear under All; see ',
    h('a', { href: href('transactions', { failed: true }) }, 'Rolled back or retried'), '.');
}

function togglePause() {
  paused = !paused;
  redraw();
}

// Returns the seconds between updates. The newest and the unfinished transactions are cheap to list. For other
// filters a node may read every retained record, so a slow response lengthens the interval.
function interval(parameters, took) {
  const { state, needs_operator: needsOperator } = parameters;
  if (listsReports(parameters)) return 2;
  if (Object.keys(parameters).length === 0 || needsOperator || state === tabs['Unfinished'].state || state === tabs['Settling'].state) return 1;
  const recordsPerSecond = 1000;
  const dutyCycle = 0.003;
  return Math.ceil(Math.max(1, Math.min(took / dutyCycle, cluster.newest.status.finished / recordsPerSecond)));
}

function filters(parameters) {
  const changed = (changes) => href('transactions', { ...parameters, after: '', limit: '', ...changes });
  const tab = ([title, { state, needs_operator, failed }]) => h('a', {
    href: changed({ state, needs_operator, failed }),
    'aria-current': state === parameters.state && needs_operator === parameters.needs_operator && failed === parameters.failed,
  }, title);
  // options is a list of [value, text]. The URL may have a value that it lacks.
  const select = (label, name, options) => {
    const current = parameters[name] ?? '';
    if (!options.some(([value]) => value === current)) options.push([current, current]);
    return h('select', { name, 'aria-label': label, onchange: (event) => location.assign(changed({ [name]: event.target.value })) },
      options.map(([value, text]) => h('option', { value, selected: value === current }, text)));
  };
  const registry = query('participants', { brief: true }, 30).data ?? [];
  const fitsReports = ([, { state, needs_operator }]) => !state && !needs_operator;
  return h('div.row.filters',
    h('nav.tabs', { 'aria-label': 'States' }, Object.entries(tabs).filter((entry) => !parameters.reports || fitsReports(entry)).map(tab)),
    h('div.row',
      select('Participant', 'participant', [['', 'All participants'], ...registry.map(({ info }) => [info.name, info.name])]),
      !listsReports(parameters) && select('Age', 'min_age', [['', 'Any age'], ['1s', 'Over 1 s'], ['30s', 'Over 30 s'], ['300s', 'Over 5 min']]),
      !listsReports(parameters) && select('Order', 'order', [['', 'Newest first'], ['oldest', 'Oldest first'], ['id', 'By id']])));
}
