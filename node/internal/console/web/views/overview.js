// The first page: critical alerts, the transactions by name and the latest ones, the health of the cluster, and the longest waits.

import { about, query } from '../api.js';
import { chart } from '../chart.js';
import { cluster, lag } from '../cluster.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { card, empty, figures, href, loaded, mark, roleBadge, steadyCard, table } from '../widgets.js';
import { alertItem, alertsCard, isCritical, queryAlerts } from './alerts.js';
import { failingText, namesCard, queryNames } from './names.js';
import { orphans } from './participants.js';
import { columns } from './transactions.js';

export function overview(parameters) {
  const alerts = queryAlerts();
  const names = queryNames();
  const slow = { state: 'unfinished', order: 'oldest', min_age: '1s' };
  const [tone, title] = headline(alerts, names);
  return [
    h('div.heading.health', mark(tone), h('div', h('h1', title), h('p', summary()))),
    h('div', alertsCard('Critical alerts', alerts.data?.alerts.filter(isCritical) ?? [])),
    namesCard(names, parameters.names === 'all'),
    latest(),
    h('details.card.alerts', warningSummary(alerts), loaded(alerts, warningList)),
    h('div', orphans()),
    h('div.nodes', cluster.members.map(nodeCard)),
    h('div.halves', charts()),
    card('Longest waits', h('a', { href: href('transactions', slow) }, 'Show all'),
      loaded(query('transactions', slow, 3), ({ rows }) =>
        table([columns.id, columns.waiting, columns.duration], rows.slice(0, 5), 'No transaction has waited for more than a second.'))),
  ];
}

function latest() {
  const limit = 5;
  const { id, state, participants, detail, time } = columns;
  return steadyCard('Latest transactions', h('a', { href: href('transactions') }, 'Show more'), query('transactions', { order: 'newest', limit }, 2),
    ({ rows }) => table([id, state, participants, detail, time], rows.slice(0, limit), 'No recent transactions.'));
}

// The applications' transactions can fail while the cluster is healthy, so the headline speaks of both.
function headline(alerts, names) {
  const failing = !names.error && failingText(names);
  if (!failing) return health(alerts);
  const others = alerts.data && { ...alerts.data, alerts: alerts.data.alerts.filter(({ name }) => name !== 'failing_transactions') };
  const [tone, title] = health({ ...alerts, data: others }, 'other alert');
  return [tone === 'bad' ? tone : 'warn', `${failing} · ${title}`];
}

// Returns the tone and the text of the worst problem.
function health({ data, error }, noun = 'alert') {
  const { alerts = [], silent = [] } = data ?? {};
  const missing = [
    ...cluster.members.filter(({ statistics }) => !statistics).map(({ id }) => id),
    ...silent.filter((source) => source.startsWith('participant/')).map((source) => source.split('/')[1]),
  ];
  const firing = `${format.count(alerts.length, noun)} firing`;
  if (query('nodes').error) return ['quiet', 'Cluster state unknown'];
  if (!cluster.leader) return ['bad', 'No leader available'];
  if (alerts.some(isCritical)) return ['bad', firing];
  if (missing.length) return ['warn', `No response from ${missing.join(', ')}`];
  if (alerts.length) return ['warn', firing];
  if (!data || error) return ['quiet', 'Checking for alerts'];
  return ['good', 'The cluster is healthy'];
}

function summary() {
  const { leader, members } = cluster;
  const responding = `${members.filter(({ statistics }) => statistics).length} of ${members.length} nodes responding`;
  if (!leader) return responding;
  const { node, term } = leader.status;
  const election = cluster.elections.find((one) => one.term === term);
  if (!election) return `Node ${node} is the leader · ${responding}`;
  const pause = format.afterPause(election) || ' after a pause of unknown length'; // as when a leader succeeds itself
  return [h('strong', { title: pauseHelp }, `${node} took over at ${format.dateTime(election.time)}${pause}`), ` · ${responding}`];
}

const pauseHelp = 'The pause is the time from the last message of the previous leader until the new leader accepted requests.';

function nodeCard(member) {
  const { status, disk_free_ratio: free } = member.statistics ?? {};
  const used = free !== undefined && Math.round(100 * (1 - free));
  return h('section.card.node', { class: !status && 'down' },
    h('header', h('h2', member.id), roleBadge(member)),
    figures(status ? {
      'Term': status.term,
      'Lag': format.number(lag(member)),
      'Disk used': used === false ? format.dash : [
        h('progress', { class: status.disk_low ? 'bad' : 'info', max: 100, value: used, 'aria-label': 'Disk used' }), `${used}%`,
      ],
    } : { 'Last seen': format.dateTime(member.seen) }));
}

function charts() {
  return [
    chart({
      title: 'Throughput', note: 'transactions per second', minimum: 10,
      series: [
        { label: 'Committed', color: 'info', value: (s) => s.commits },
        { label: 'Retried', color: 'teal', value: (s) => s.retried },
        { label: 'Aborted', color: 'quiet', value: (s) => abortRate(s, Object.keys(s.aborts ?? {})) },
      ],
    }),
    chart({
      title: 'Latency', note: 'from submit to decision', minimum: 0.01,
      series: [
        { label: 'p50', color: 'info', value: (s) => s.p50, format: format.duration },
        { label: 'p99', color: 'teal', value: (s) => s.p99, format: format.duration },
      ],
    }),
    chart({ title: 'Aborts by reason', note: 'per second, including rollbacks', minimum: 2, series: abortSeries() }),
    chart({
      title: 'Settling', note: 'decided, not yet applied everywhere', minimum: 10,
      series: [
        { label: 'Settling', color: 'warn', value: (s) => s.inDoubt },
        { label: 'Oldest', value: (s) => s.inDoubt ? s.oldest : undefined, format: format.duration },
        { label: 'Undecided', color: 'quiet', value: (s) => s.preparing },
      ],
    }),
  ];
}

function abortRate({ aborts }, reasons) {
  return aborts && reasons.reduce((sum, reason) => sum + (aborts[reason] ?? 0), 0);
}

// Returns a series for each of the three most frequent reasons, and one for the rest.
function abortSeries() {
  const totals = { CONDITION: 0, CONFLICT: 0, TIMEOUT: 0 };
  for (const [reason, rate] of cluster.samples.flatMap((sample) => Object.entries(sample.aborts ?? {}))) {
    totals[reason] = (totals[reason] ?? 0) + rate;
  }
  const reasons = Object.keys(totals).sort((a, b) => totals[b] - totals[a]);
  const colors = ['info', 'teal', 'warn']; // none is red, because an abort is a normal outcome
  const label = (reason) => about.demo && reason === 'CONDITION' ? 'Sold out' : format.cause(reason);
  return [
    ...reasons.slice(0, 3).sort().map((reason, i) => ({ label: label(reason), color: colors[i], value: (s) => abortRate(s, [reason]) })),
    { label: 'Other', color: 'quiet', value: (s) => abortRate(s, reasons.slice(3)) },
  ];
}

const silentText = (source) => `${source} is not responding, so its alerts are unknown.`;

const warningsOf = (alerts) => alerts.filter((alert) => !isCritical(alert));

// Shows the first warning in one line, so that a new one does not move the charts.
function warningSummary({ data, error }) {
  const { alerts = [], silent = [] } = data ?? {};
  const warnings = warningsOf(alerts);
  const [first] = [...warnings.map(({ summary }) => summary), ...silent.map(silentText)];
  let [tone, text] = ['good', 'None.'];
  if (!data || error) [tone, text] = ['quiet', 'Alert status unknown.'];
  else if (first) [tone, text] = ['warn', first];
  return h('summary', mark(tone), h('strong', 'Warnings'), h('span.text', text), warnings.length > 0 && h('span.note', format.count(warnings.length, 'alert')));
}

function warningList({ alerts, silent }) {
  const warnings = warningsOf(alerts);
  if (warnings.length + silent.length === 0) return empty('No warnings.');
  return h('ul.items',
    warnings.map(alertItem),
    silent.map((source) => h('li.marked', mark('warn'), h('p', silentText(source)))));
}
