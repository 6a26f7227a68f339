// One transaction. The texts and the choice of actions come from internal/explain, as in 'concordat tx explain'.

import { actionButton, safetyBadge } from '../actions.js';
import { query } from '../api.js';
import { age, cluster } from '../cluster.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { badge, card, commandLine, empty, heading, loaded, mark, participantLink, stateBadge, table, transactionLink } from '../widgets.js';
import { callsCard, summaryCard, timeCard } from './interactive.js';
import { sessionsTable } from './sessions.js';

export function transaction({ id = '' }) {
  const state = query('transaction', { id, census: cluster.newest.operator }, 2);
  const current = state.data?.explanation;
  if (current?.state === 'RUNNING') return [title(current), loaded(state, runningCards)];
  const rolledBack = current?.state === 'ROLLED_BACK'; // it has no branches that could wait or block
  return [
    current ? title(current, state.data.doubtful) : heading(h('span.mono', id || 'Transaction')),
    loaded(state, ({ explanation, branches, outcome, cause }) => h('div.split',
      h('div.stack',
        summaryCard(explanation, cause),
        explanation.interactive && timeCard(explanation.interactive),
        branches.length > 0 && card('Two-phase commit', '', diagram(explanation, branches, outcome)),
        card('Timeline', format.dateTime(explanation.timeline[0]?.time), timeline(explanation)),
        !rolledBack && card('Blocking', '', blocks(explanation, branches)),
        results(branches)),
      h('div.stack',
        explanation.interactive && callsCard(explanation.interactive),
        endedWait(explanation),
        !rolledBack && card('Waiting for', '', waitsFor(explanation)),
        card('Suggested actions', !cluster.newest.operator && explanation.advice.some(({ action }) => action) && 'Requires the operator role', advice(explanation))))),
  ];
}

function runningCards({ explanation }) {
  return [card('Its sessions, and those that wait for them', '', sessionsTable(explanation.sessions)), card('Suggested actions', '', advice(explanation))];
}

// While a transaction waits, its badge replaces the first sentence of the summary: the state and its duration.
function title({ id, state, summary, timeline: moments, waiting }, isDoubtful) {
  const since = waiting.length > 0 && moments.findLast(({ time }) => time)?.time;
  return heading([h('span.mono', id), stateBadge(state, isDoubtful, since && ` for ${format.duration(age(since))}`)],
    since ? summary.replace(/^.*?\. /, '') : format.sentence(summary));
}

// Draws one lane for each branch: its vote, the common decision, and the delivery of that decision.
function diagram({ waiting }, branches, decision) {
  const waits = (branch) => waiting.some(({ participant }) => participant === branch.participant);
  const vote = (branch) => {
    if (branch.application) return badge('good', 'Receipt');
    if (branch.vote) return badge(branch.vote === 'ABORTED' ? 'bad' : 'good', format.words(branch.vote));
    return decision ? badge('quiet', 'No vote') : badge('warn', 'Waiting');
  };
  const delivery = (branch) => {
    if (branch.settled === 'DONE') return badge('good', 'Applied');
    if (branch.settled) return badge('bad', format.words(branch.settled));
    if (!decision) return badge('quiet', 'Not yet');
    return waits(branch) ? badge('warn', 'Waiting') : badge('quiet', 'Not needed');
  };
  const tone = { COMMIT: 'good', ABORT: 'bad' }[decision] ?? 'quiet';
  return h('table.diagram',
    h('thead', h('tr', ['Participant', 'Vote', 'Decision', 'Delivery'].map((title) => h('th', title)))),
    h('tbody', branches.map((branch, i) => h('tr',
      h('td.lane', participantLink(branch.participant)),
      h('td.lane', vote(branch)),
      i === 0 && h('td.decision', { class: tone, rowspan: branches.length }, decision || 'None yet'),
      h('td.lane', delivery(branch))))));
}

function timeline({ timeline: moments, waiting }) {
  if (moments.length === 0) return empty('No events recorded.');
  const entry = (step, label, text, time) =>
    h('li', { class: step }, h('strong', label), h('p', text), h('span.note', time && format.exactTime(time)));
  return h('ol.timeline',
    moments.map(({ step, text, time }) => entry(step, format.words(step), text, time)),
    waiting.map((branch) => entry('pending', branch.for === 'vote' ? 'Prepare' : 'Delivery',
      `${format.count(branch.tries, 'call')} to ${branch.participant}, no ${branch.for} yet`)));
}

function results(branches) {
  const rows = branches.filter(({ result }) => result !== '-');
  const columns = [['Participant', 'medium', (b) => b.participant], ['Result', 'wrap', (b) => h('code', { tabindex: 0 }, b.result)]];
  return rows.length > 0 && card('Results', '', table(columns, rows));
}

function waitsFor({ state, waiting, blocked_by: holder, prepared_at: preparedAt }) {
  if (preparedAt) return empty(`${state === 'UNKNOWN' ? "The application's Submit" : "An operator's decision"}, for its branches at ${preparedAt.join(', ')}.`);
  if (waiting.length === 0) return empty('Nothing.');
  return h('ul.items',
    holder && h('li.marked', mark('warn'), h('h3', 'A lock held by ', transactionLink(holder))),
    waiting.map((branch) => h('li.marked', mark(branch.reachable === false ? 'bad' : 'warn'), h('div',
      h('h3', `The ${branch.for} of `, participantLink(branch.participant)),
      h('p.note', branch.reachable === false && 'The leader cannot reach it. ',
        branch.next_try_seconds ? `Next attempt in ${format.duration(branch.next_try_seconds)}.` : 'Waiting for a response.'),
      branch.last_error && h('code', { tabindex: 0 }, branch.last_error)))));
}

// The card with the other transactions of a deadlock or a lock timeout, if the leader knows them.
function endedWait({ waited_for: holder, held_up: waiter }) {
  const other = ({ id, run_key: key, participant }) => [
    id ? transactionLink(id) : key ? h('span.mono', `run ${key}`) : 'Another transaction', participant && [' at ', participantLink(participant)],
  ];
  return holder && card(waiter ? 'Deadlock' : 'Lock wait', '', h('dl.report',
    h('dt', 'Waited for'), h('dd', other(holder)),
    waiter && [h('dt', 'Held up'), h('dd', other(waiter))]));
}

function blocks({ blocks: blocked = [], waiting }, branches) {
  const givenUp = new Set(branches.filter(({ settled }) => settled === 'GIVEN_UP').map(({ participant }) => participant));
  const unknown = [
    ...waiting.filter(({ reachable }) => reachable === false).map(({ participant }) => `${participant} is not responding`),
    ...[...givenUp].map((participant) => `${participant} was given up`),
  ];
  if (blocked.length + unknown.length === 0) {
    return empty(cluster.newest.operator ? 'No known lock waiters.' : 'No blocked transactions. Only operators can view blocked sessions.');
  }
  return h('ul.items',
    blocked.map(({ transaction: id, participant, session }) =>
      h('li', id ? h('p', 'Transaction ', transactionLink(id)) : h('p', h('span.mono', session), ' at ', participantLink(participant)))),
    unknown.map((cause) => h('li.marked', mark('warn'), h('p', `Unknown, because ${cause}. It may still hold locks.`))));
}

function advice({ id, advice: list }) {
  if (list.length === 0) return empty('No action needed.');
  return h('ul.items', list.map(({ text, command, action, participant, run }) => {
    const request = { action, id, participant, run };
    return h('li', h('p', text), action ? h('div.row', actionButton(request), safetyBadge(request)) : command && commandLine(command));
  }));
}
