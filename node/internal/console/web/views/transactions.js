// The list of transactions. The URL's parameters are those of GET /v1/transactions or, with failed or reports, of GET /v1/reports.
// With running, the page shows the sessions in the databases instead.

import { query, refresh } from '../api.js';
import { age, cluster } from '../cluster.js';
import { h, redraw } from '../dom.js';
import * as format from '../format.js';
import { badge, heading, href, loaded, nameText, pager, pointsAtRow, stateBadge, table, transactionLink } from '../widgets.js';
import { databasesText } from './interactive.js';
import { sessionsList } from './sessions.js';

export const columns = {
  id: ['Transaction', 'name', ({ id, name }) => name ? h('a', { href: href('transaction', { id }), title: id }, nameText(name)) : transactionLink(id)],
  state: ['State', 'state', (t) => t.needs_operator ? badge('bad', 'Needs operator') : stateBadge(t.state, t.doubtful)],
  waiting: ['Waiting for', '', (t) => t.waiting?.join(', ') ?? format.dash],
  participants: ['Participants', 'state dim optional', databasesText],
  detail: ['Problem', '', problem],
  caller: ['Caller', 'state dim optional', (t) => nameText(t.caller ?? format.dash)],
  time: ['Time', 'date dim', (t) => format.dateTime(t.time)],
  duration: ['Open for', 'narrow dim', (t) => format.duration(age(t.time))], // of an unfinished transaction, since its Submit
};

// The transactions of one name differ only in their ids and durations. A row from the log has no report.
const reportColumns = {
  id: ['Transaction', 'name', ({ id }) => transactionLink(id)],
  name: ['Name', 'name', ({ name }) => nameText(name ?? format.dash)],
  duration: ['Duration', 'narrow dim', ({ report }) => format.duration(report?.seconds || undefined)],
};

// Every commit waits for its databases, normally for well under this many seconds.
const normalWait = 2;

function problem({ waiting, time, reason, cause, call, report }) {
  if (waiting && age(time) > normalWait) return h('em', `Waiting for ${waiting.join(', ')}`);
  if (reason) return h('span.excerpt', { title: reason }, format.cause(reason));
  if (!cause) return format.dash;
  return [format.cause(cause), report.retries > 0 && ', retried', call && callText(call, report.ending)];
}

// If the service is not at fault, its answer is only what came before the failure.
function callText({ service, status }, { party }) {
  const answer = status || 'no response';
  return party === 'service' ? ` (${answer})` : `, after ${answer} from ${service}`;
}

const tabs = {
  'All': {},
  'Running': { running: 'true' },
  'Unfinished': { state: 'unfinished' },
  'Settling': { state: 'committing,aborting' },
  'Needs operator': { needs_operator: 'true' },
  'Committed': { state: 'committed' },
  'Aborted': { state: 'aborted' },
  'Rolled back or retried': { failed: 'true' },
};

const durations = [['', 'Any duration'], ['1s', 'Took 1 s or more'], ['3s', 'Took 3 s or more'], ['10s', 'Took 10 s or more']];

let paused = false;

const listsReports = ({ failed, reports, min_duration: minDuration }) => Boolean(failed || reports || minDuration);

// Only the tab Running makes the agents query their databases.
function queryList(parameters) {
  const { running, failed, participant, limit, name, caller, min_duration } = parameters;
  if (running) return query('sessions', { participant, limit });
  if (listsReports(parameters)) return query('reports', { failed, participant, limit, name, caller, min_duration });
  return query('transactions', { order: 'newest', ...parameters });
}

export function transactions(parameters) {
  const { running, limit } = parameters;
  const list = queryList(parameters);
  const held = paused || pointsAtRow();
  list.seconds = held ? Infinity : interval(parameters, list);
  const { finished, preparing, deciding } = cluster.newest.status;
  const { id, state, participants, detail, caller, time } = columns;
  const isOneName = parameters.reports && parameters.name;
  let shown = [id, state, participants, detail, caller, time];
  if (isOneName) shown = [reportColumns.id, state, participants, detail, reportColumns.duration, time];
  else if (parameters.min_duration) shown = [reportColumns.id, reportColumns.name, state, detail, reportColumns.duration, time];
  return [
    heading('Transactions', `In the cluster's log: ${format.number(Number(preparing) + Number(deciding))} unfinished, ${format.number(finished)} finished`,
      h('span.note.pace', held ? 'Paused' : `Updates every ${list.seconds} s`),
      h('button', { onclick: refresh }, 'Refresh'),
      h('button', { 'aria-pressed': String(paused), onclick: togglePause }, 'Pause')),
    filters(parameters),
    scopeNote(parameters),
    running ? loaded(list, (data) => sessionsList(data, parameters)) : loaded(list, ({ rows, next, more }) => [
      h('div.card', table(shown, rows, 'No transactions match these filters.')),
      !listsReports(parameters) && pager('transactions', parameters, 'after', next),
      more && !limit && h('div.row', h('a.button', { href: href('transactions', { ...parameters, limit: 1000 }) }, 'Show older')),
    ]),
  ];
}

function scopeNote({ running, reports, name, caller, min_duration: minDuration }) {
  if (running) {
    return h('p.note', 'The open branches in the databases, and who waits for whom. A branch shows an id only if the application chose it.',
      !cluster.newest.operator && ' Only operators see sessions that are not branches.');
  }
  if (minDuration && !reports) return h('p.note', 'The latest slow transactions that this leader has seen. The logs of the nodes have older ones.');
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
function interval(parameters, { took, data }) {
  const { state, needs_operator: needsOperator } = parameters;
  if (parameters.running || listsReports(parameters) && !data?.from_log) return 2;
  if (Object.keys(parameters).length === 0 || needsOperator || state === tabs['Unfinished'].state || state === tabs['Settling'].state) return 1;
  const recordsPerSecond = 1000;
  const dutyCycle = 0.003;
  return Math.ceil(Math.max(1, Math.min(took / dutyCycle, cluster.newest.status.finished / recordsPerSecond)));
}

function filters(parameters) {
  const changed = (changes) => href('transactions', { ...parameters, after: '', limit: '', ...changes });
  const tab = ([title, { state, needs_operator, failed, running }]) => h('a', {
    href: changed({ state, needs_operator, failed, running }),
    'aria-current': state === parameters.state && needs_operator === parameters.needs_operator && failed === parameters.failed && running === parameters.running,
  }, title);
  // options is a list of [value, text]. The URL may have a value that it lacks.
  const select = (label, name, options) => {
    const current = parameters[name] ?? '';
    const shown = options.some(([value]) => value === current) ? options : [...options, [current, current]];
    return h('select', { name, 'aria-label': label, onchange: (event) => location.assign(changed({ [name]: event.target.value })) },
      shown.map(([value, text]) => h('option', { value, selected: value === current }, text)));
  };
  const registry = query('participants', { brief: true }, 30).data ?? [];
  const fitsReports = ({ state, needs_operator, running }) => !state && !needs_operator && !running;
  const listsLog = !parameters.running && !listsReports(parameters);
  return h('div.row.filters',
    h('nav.tabs', { 'aria-label': 'States' }, Object.entries(tabs).filter(([, filter]) => !(parameters.reports || parameters.min_duration) || fitsReports(filter)).map(tab)),
    h('div.row',
      select('Participant', 'participant', [['', 'All participants'], ...registry.map(({ info }) => [info.name, info.name])]),
      fitsReports(parameters) && select('Duration', 'min_duration', durations),
      listsLog && select('Age', 'min_age', [['', 'Any age'], ['1s', 'Over 1 s'], ['30s', 'Over 30 s'], ['300s', 'Over 5 min']]),
      listsLog && select('Order', 'order', [['', 'Newest first'], ['oldest', 'Oldest first'], ['id', 'By id']])));
}
