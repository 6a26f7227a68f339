// The list of transactions. The URL's parameters are those of GET /v1/transactions.

import { query, refresh } from '../api.js';
import { age, cluster } from '../cluster.js';
import { h, redraw } from '../dom.js';
import * as format from '../format.js';
import { badge, heading, href, loaded, pager, pointsAtRow, stateBadge, table, transactionLink } from '../widgets.js';
import { latestFailures } from './interactive.js';

export const columns = {
  id: ['Transaction', '', (t) => transactionLink(t.id)],
  state: ['State', 'medium', (t) => t.needs_operator ? badge('bad', 'Needs operator') : stateBadge(t.state)],
  waiting: ['Waiting for', '', (t) => t.waiting?.join(', ') ?? format.dash],
  detail: ['Branches', 'dim', (t) => t.waiting ? h('em', `Waiting for ${t.waiting.join(', ')}`) : t.reason ?? t.participants?.join(', ')],
  begun: ['Started', 'time dim optional', (t) => format.exactTime(t.begun)],
  // From the Submit until every participant has confirmed the decision. That is not the duration that a caller sees.
  duration: ['Open for', 'narrow dim', (t) => format.duration(t.finished ? (new Date(t.finished) - new Date(t.begun)) / 1000 : age(t.begun))],
};

const tabs = {
  'All': {},
  'Unfinished': { state: 'unfinished' },
  'Settling': { state: 'committing,aborting' },
  'Needs operator': { needs_operator: 'true' },
  'Committed': { state: 'committed' },
  'Aborted': { state: 'aborted' },
};

let paused = false;

export function transactions(parameters) {
  const list = query('transactions', { order: 'newest', ...parameters });
  const held = paused || pointsAtRow();
  list.seconds = held ? Infinity : interval(parameters, list.took);
  const { finished, preparing, deciding } = cluster.newest.status;
  const { id, state, detail, begun, duration } = columns;
  return [
    heading('Transactions', `In the cluster's log: ${format.number(Number(preparing) + Number(deciding))} unfinished, ${format.number(finished)} finished`,
      h('span.note.pace', held ? 'Paused' : `Updates every ${list.seconds} s`),
      h('button', { onclick: refresh }, 'Refresh'),
      h('button', { 'aria-pressed': String(paused), onclick: togglePause }, 'Pause')),
    h('div', Object.keys(parameters).length === 0 && latestFailures()),
    filters(parameters),
    h('p.note', 'Interactive transactions that roll back before their commit never reach the log and are not counted here. They are listed under ',
      h('a', { href: href('interactive', { failed: true }) }, 'Interactive'), '.'),
    loaded(list, ({ rows, next }) => [
      h('div.card', table([id, state, detail, begun, duration], rows, 'No transactions match these filters.')),
      pager('transactions', parameters, 'after', next),
    ]),
  ];
}

function togglePause() {
  paused = !paused;
  redraw();
}

// Returns the seconds between updates. The newest and the unfinished transactions are cheap to list. For other
// filters a node may read every retained record, so a slow response lengthens the interval.
function interval(parameters, took) {
  const { state, needs_operator: needsOperator } = parameters;
  if (Object.keys(parameters).length === 0 || needsOperator || state === tabs['Unfinished'].state || state === tabs['Settling'].state) return 1;
  const recordsPerSecond = 1000;
  const dutyCycle = 0.003;
  return Math.ceil(Math.max(1, Math.min(took / dutyCycle, cluster.newest.status.finished / recordsPerSecond)));
}

function filters(parameters) {
  const changed = (changes) => href('transactions', { ...parameters, after: '', ...changes });
  const tab = ([title, { state, needs_operator }]) => h('a', {
    href: changed({ state, needs_operator }),
    'aria-current': state === parameters.state && needs_operator === parameters.needs_operator,
  }, title);
  // options is a list of [value, text]. The URL may have a value that it lacks.
  const select = (label, name, options) => {
    const current = parameters[name] ?? '';
    if (!options.some(([value]) => value === current)) options.push([current, current]);
    return h('select', { name, 'aria-label': label, onchange: (event) => location.assign(changed({ [name]: event.target.value })) },
      options.map(([value, text]) => h('option', { value, selected: value === current }, text)));
  };
  const registry = query('participants', { brief: true }, 30).data ?? [];
  return h('div.row.filters',
    h('nav.tabs', { 'aria-label': 'States' }, Object.entries(tabs).map(tab)),
    select('Participant', 'participant', [['', 'All participants'], ...registry.map(({ info }) => [info.name, info.name])]),
    select('Age', 'min_age', [['', 'Any age'], ['1s', 'Over 1 s'], ['30s', 'Over 30 s'], ['300s', 'Over 5 min']]),
    select('Order', 'order', [['', 'Newest first'], ['oldest', 'Oldest first'], ['id', 'By id']]));
}
