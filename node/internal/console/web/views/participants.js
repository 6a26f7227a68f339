// The registered participants, and one participant with the branches that hold locks there.

import { actionButton } from '../actions.js';
import { query } from '../api.js';
import { cluster } from '../cluster.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { badge, card, empty, figures, heading, href, loaded, mark, notice, participantLink, table, transactionLink } from '../widgets.js';
import { alertsCard, queryAlerts } from './alerts.js';
import { columns } from './transactions.js';

const pollSeconds = 3;
const riskSeconds = 30; // a branch of this age has probably delayed other work

export function participants() {
  const state = query('participants');
  state.seconds = Math.max(pollSeconds, (state.data?.length ?? 0) / 2); // the server calls each participant
  return [
    heading('Participants', 'The services and databases that take part in transactions.'),
    loaded(state, (list) => h('div.card', table([
      ['Participant', '', (p) => participantLink(p.info.name)],
      ['Health', 'medium', (p) => healthBadge(p.info)],
      ['Kind', 'narrow dim', (p) => p.info.kind],
      ['Endpoints', 'dim optional', (p) => p.info.endpoints.join(', ') || format.dash],
      ['Unfinished', 'number', (p) => format.number(p.info.unfinished)],
      ['Prepared', 'number', (p) => format.number(p.description?.prepared)],
      ['Oldest', 'number', oldestPrepared],
    ], list, 'No participants registered.'))),
  ];
}

function healthBadge(info) {
  if (info.state === 'removed') return badge('quiet', 'Removed');
  if (info.state === 'quarantined') return badge('bad', 'Quarantined');
  if (info.pending_incarnation) return badge('bad', 'Data replaced');
  if (info.database?.lost_commits) return badge('bad', `${format.number(info.database.lost_commits)} lost`);
  if (info.database?.cannot_tell) return badge('bad', 'Possible data loss');
  if (!info.reachable) return badge('bad', 'Unreachable');
  if (info.state === 'draining') return badge('warn', 'Draining');
  if (info.undelivered || info.endpoint_states.some(({ problem }) => problem)) return badge('warn', 'Degraded');
  return badge('good', 'Healthy');
}

function oldestPrepared({ description }) {
  return description?.prepared ? format.duration(description.oldest_prepared_seconds) : format.dash;
}

export function participant({ name }) {
  if (!name) return participants();
  const state = query('participants', { name }, pollSeconds);
  const info = state.data?.[0]?.info;
  return [
    heading([name, info && healthBadge(info)], info && `Participant kind: ${info.kind}`, actionButton({ action: 'retry', participant: name })),
    loaded(state, ([found]) => found ? details(found) : empty('Participant not found.')),
  ];
}

function details({ info, description }) {
  const unfinished = { participant: info.name, state: 'unfinished', order: 'oldest' };
  return [
    h('div', alertsCard('Alerts', queryAlerts().data?.alerts.filter((alert) => alert.participant === info.name) ?? [])),
    h('div', agentProblems(info.name)),
    h('div.card.totals', figures({
      'Unfinished': format.number(info.unfinished),
      'Undelivered': format.number(info.undelivered),
      'Prepared': format.number(description?.prepared),
      'Oldest prepared': oldestPrepared({ description }),
    })),
    h('div', losses(info)),
    h('div', orphans(info.name)),
    card('Endpoints', '', table([
      ['Address', '', (e) => h('span.mono', e.address)],
      ['Health', 'medium', (e) => e.problem ? badge('bad', 'Unusable') : badge('good', 'Healthy')],
      ['Problem', 'wide wrap dim', (e) => e.problem || format.dash],
      ['Duration', 'number', (e) => e.problem ? format.duration(e.problem_seconds) : format.dash],
    ], info.endpoint_states, 'No endpoints.')),
    census(info, description),
    card('Unfinished transactions', h('a', { href: href('transactions', unfinished) }, 'Show all'),
      loaded(query('transactions', unfinished, pollSeconds), ({ rows }) =>
        table([columns.id, columns.state, columns.waiting, columns.duration], rows, 'None.'))),
  ];
}

// Shows why agents inside the nodes cannot serve a database, as 'concordat doctor' does. Nodes tell only operators.
function agentProblems(name) {
  const problemOf = ({ statistics }) => statistics?.agents.find((agent) => agent.name === name)?.problem;
  const failing = Map.groupBy(cluster.members.filter(problemOf), problemOf);
  return failing.size > 0 && card('Failing agents', '', table([
    ['Nodes', 'medium wrap', ([, members]) => members.map(({ id }) => id).join(', ')],
    ['Cause', 'wrap', ([problem]) => problem],
  ], [...failing]));
}

function losses({ name, database }) {
  if (!database?.lost_commits && !database?.cannot_tell) return null;
  const count = `${format.number(database.lost_commits)} committed transactions`;
  const loss = database.cannot_tell ? `The full extent of the data loss is unknown. Known to be lost: ${count}.` : `This database has lost ${count}.`;
  const blocked = database.admitted ? '' : ' It is not accepting new branches.';
  return notice('bad', `${loss}${blocked} See: concordat participants lost-commits ${name.replace(/^-/, '-- -')}`);
}

let hadOrphans = false; // the card then stays, so that the page does not jump back and forth

// Shows the orphans of the named participant, or of all.
export function orphans(name) {
  const rows = query('orphans', {}, 2).data?.rows.filter((o) => o.participant === (name ?? o.participant)) ?? [];
  hadOrphans ||= rows.length > 0;
  const story = ({ seconds, timeout_seconds: timeout, rolled_back: time }) => time
    ? `Rolled back at ${format.dateTime(time)}, after ${format.duration(seconds)}: the caller never requested the commit.`
    : `No decision for ${format.duration(seconds)}. Unless the caller commits, the branch will be rolled back after ${format.duration(timeout)}.`;
  return hadOrphans && card('Orphaned branches', 'prepared by applications', table([
    columns.id,
    ['Participant', 'medium', (o) => participantLink(o.participant)],
    ['State', 'medium', (o) => o.rolled_back ? badge('good', 'Locks freed') : badge('warn', 'Holds locks')],
    ['What happened', 'wide wrap dim', story],
  ], rows.slice(0, 6), 'No orphaned branches.'));
}

function census(info, description) {
  if (!cluster.newest.operator) return card('Locks and vacuum', '', empty('Only operators can view individual branches and the sessions they block.'));
  if (!info.reachable) return card('Locks and vacuum', '', empty('Unknown while the participant is unreachable. Its prepared branches keep their locks.'));
  return loaded(query('census', { name: info.name }, pollSeconds), (found) => [
    found.error ? notice('warn', found.error) : card('Locks and vacuum', '', risks(found, description)),
    (found.database || found.prepared_count > 0) && card(found.database ? 'Prepared in the database' : 'Prepared branches', `${format.number(found.prepared_count)} total`, table([
      ['Transaction', '', (b) => b.id ? transactionLink(b.id) : h('span.mono', b.name)],
      ['Owner', 'medium', (b) => b.needs_operator ? 'Needs an operator' : format.words(b.owner)],
      ['Blocks', 'dim', (b) => b.blocks.join(', ') || format.dash],
      ['Age', 'number', (b) => format.duration(b.age_seconds)],
    ], found.prepared, 'No prepared branches.')),
  ]);
}

function risks({ prepared, prepared_count: used, capacity, blocked, database, horizon }, description) {
  const oldest = Math.max(description?.oldest_prepared_seconds ?? 0, ...prepared.map((b) => b.age_seconds));
  const old = oldest > riskSeconds;
  const risk = (high, title, text) => h('li.marked', mark(high ? 'warn' : 'good'), h('div', h('h3', title), h('p.note', text)));
  return h('ul.items',
    risk(old || blocked, 'Locks', oldest || blocked
      ? `The oldest branch has held its locks for ${format.duration(oldest)}. Blocked sessions: ${blocked}.`
      : 'No branch holds locks.'),
    database && risk(old && horizon, 'Vacuum', horizon ? `${format.words(horizon)}.` : 'The database reports no delayed cleanup.'),
    capacity > 0 && risk(used > 0.8 * capacity, 'Capacity', `${used} of ${capacity} prepared transaction slots are in use.`));
}
