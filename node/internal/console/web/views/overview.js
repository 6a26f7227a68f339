// The first page: the latest transactions, the health of the cluster, and the transactions that have waited longest.

import { about, query } from '../api.js';
import { chart } from '../chart.js';
import { age, cluster, lag } from '../cluster.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { card, empty, figures, href, loaded, mark, pointsAtRow, roleBadge, table, transactionLink } from '../widgets.js';
import { databasesText, failureText, namedLink } from './interactive.js';
import { orphans } from './participants.js';
import { columns } from './transactions.js';

export function overview() {
  const alerts = query('alerts', {}, 3);
  const slow = { state: 'unfinished', order: 'oldest', min_age: '1s' };
  const [tone, title] = health(alerts);
  return [
    h('div.heading.health', mark(tone), h('div', h('h1', title), h('p', summary()))),
    latest(),
    h('details.card.alerts', alertSummary(alerts), loaded(alerts, alertList)),
    h('div', orphans()),
    h('div.nodes', cluster.members.map(nodeCard)),
    h('div.halves', charts()),
    card('Longest waits', h('a', { href: href('transactions', slow) }, 'Show all'),
      loaded(query('transactions', slow, 3), ({ rows }) =>
        table([columns.id, columns.waiting, columns.duration], rows.slice(0, 5), 'No transaction has waited for more than a second.'))),
  ];
}

const latestColumns = [
  ['Transaction', '', ({ id, report }) => namedLink({ id, name: report?.name })],
  columns.state,
  ['Databases', 'dim', databasesText],
  ['Last failure', '', ({ report, reason }) => report ? failureText(report) : reason ?? format.dash],
  ['Time', 'narrow dim optional', (t) => format.time(t.time)],
];

function latest() {
  return card('Latest transactions', h('a', { href: href('transactions') }, 'Show more'),
    loaded(query('latest', {}, pointsAtRow() ? Infinity : 2), ({ rows }) => table(latestColumns, rows, 'No recent transactions.')));
}

// Returns the tone and the text of the worst problem.
function health({ data, error }) {
  const { alerts = [], silent = [] } = data ?? {};
  const missing = [
    ...cluster.members.filter(({ statistics }) => !statistics).map(({ id }) => id),
    ...silent.filter((source) => source.startsWith('participant/')).map((source) => source.split('/')[1]),
  ];
  const tone = alerts.some(({ severity }) => severity === 'CRITICAL') ? 'bad' : 'warn';
  if (query('nodes').error) return ['quiet', 'Cluster state unknown'];
  if (!cluster.leader) return ['bad', 'No leader available'];
  if (missing.length) return [tone, `No response from ${missing.join(', ')}`];
  if (alerts.length) return [tone, `${format.count(alerts.length, 'alert')} firing`];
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
  return [h('strong', { title: pauseHelp }, `${node} took over at ${format.time(election.time)}${format.afterPause(election)}`), ` · ${responding}`];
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
    } : { 'Last seen': format.time(member.seen) }));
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
  const label = (reason) => about.demo && reason === 'CONDITION' ? 'Sold out' : format.words(reason);
  return [
    ...reasons.slice(0, 3).sort().map((reason, i) => ({ label: label(reason), color: colors[i], value: (s) => abortRate(s, [reason]) })),
    { label: 'Other', color: 'quiet', value: (s) => abortRate(s, reasons.slice(3)) },
  ];
}

const silentText = (source) => `${source} is not responding, so its alerts are unknown.`;

// Shows the worst alert in one line, so that a new alert does not move the charts.
function alertSummary({ data, error }) {
  const { alerts = [], silent = [] } = data ?? {};
  const critical = alerts.find(({ severity }) => severity === 'CRITICAL');
  const texts = [...alerts.map(({ summary }) => summary), ...silent.map(silentText)];
  let [tone, text] = ['good', 'No active alerts.'];
  if (!data || error) [tone, text] = ['quiet', 'Alert status unknown.'];
  else if (texts.length) [tone, text] = critical ? ['bad', critical.summary] : ['warn', texts[0]];
  return h('summary', mark(tone), h('strong', 'Alerts'), h('span.text', text), texts.length > 1 && h('span.note', `${texts.length - 1} more`));
}

function alertList({ alerts, silent }) {
  if (alerts.length + silent.length === 0) return empty('No active alerts.');
  return h('ul.items',
    alerts.map((alert) => h('li.marked', mark(alert.severity === 'CRITICAL' ? 'bad' : 'warn'), h('div',
      h('h3.mono', alert.name),
      h('p.note', `${format.words(alert.severity)} at ${alert.participant || alert.source} for ${format.duration(age(alert.starts_at))}`),
      h('p', alert.summary),
      h('p.note', alert.action),
      h('p.row', alert.transactions.slice(0, 3).map(transactionLink))))),
    silent.map((source) => h('li.marked', mark('warn'), h('p', silentText(source)))));
}
