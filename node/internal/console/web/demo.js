// The panel of 'concordat demo': buttons that cause faults, and the checks of the participants' data.

import { post, query } from './api.js';
import { age, cluster } from './cluster.js';
import { h, redraw } from './dom.js';
import * as format from './format.js';
import { mark, toast } from './widgets.js';

const staleSeconds = 4;

// Without room for a sidebar, the panel is above the view, so it starts out collapsed.
const narrow = matchMedia('(width < 1020px)'); // as in views.css
narrow.onchange = redraw;

export function demoPanel() {
  const { data } = query('demo');
  if (!data) return h('section.demo');
  const leader = cluster.leader?.status.node;
  const button = (text, name, fault, enabled = true) => h('button', {
    'aria-label': `${text} ${name ?? ''}`,
    disabled: !data.ready || !enabled,
    onclick: () => post('api/demo', { name, fault }).catch((error) => toast(error.message)),
  }, text);

  const title = h('h2', 'Demo: inject a failure');
  const panel = h('section.demo', { 'aria-label': 'Demo' },
    !narrow.matches && title,
    button('Kill the leader', leader, 'killed', Boolean(leader)),
    h('ul', data.processes.map(({ name, fault, can_cut_off: canCutOff }) => h('li',
      h('span.process', { class: fault ? 'bad' : 'good' }, name, h('small', fault || (name === leader && 'leader'))),
      fault
        ? button('Restore', name, '')
        : [button('Kill', name, 'killed'), button('Pause', name, 'paused'), button('Cut off', name, 'cut off', canCutOff)]))),
    checkList(data));
  return narrow.matches ? h('details.demo-toggle', h('summary', title), panel) : panel;
}

function checkList({ ready, checks }) {
  const fresh = checks && age(checks.time) < staleSeconds;
  const check = (rule, violation) => violation
    ? h('p.row', mark('bad'), `Violated: ${violation}`)
    : h('p.row', mark(fresh ? 'good' : 'quiet'), rule);
  let status = 'Waiting for unfinished transactions before checking.';
  if (!ready) status = 'The demo runs its own failover first.';
  if (fresh) status = `${format.count(checks.bookings, 'booking')} checked at ${format.time(checks.time)}`;
  return h('div.checks',
    check('No partial bookings', checks?.atomicity),
    check('Money and seat totals match', checks?.balances),
    h('p.note', status));
}
