// What the page knows about the nodes, and the samples for the charts.

import { query } from './api.js';

const historyMs = 5 * 60 * 1000;
const maxGapSeconds = 5; // a rate over a longer time would hide an outage

export const cluster = {
  members: [], // NodeInfo with {statistics, seen}; statistics is undefined while the node does not respond
  newest: undefined, // the statistics of the leader, or else of the most up-to-date node
  leader: undefined, // its statistics
  samples: [], // oldest first
  elections: [], // {term, leader, time, pause, partial}, oldest first; see noteElection
};

let last; // the last response
let lastNodes = {};
let leaderless; // {from, to}: the first and the last time since the latest leader at which no node knew one
let clockOffset = 0; // ms by which the server's clock is ahead

// Returns the seconds since a timestamp from the server's clock.
export function age(time) {
  return Math.max(0, Date.now() + clockOffset - new Date(time)) / 1000;
}

// Updates cluster, and returns the state of its query.
export function followCluster() {
  const state = query('nodes');
  if (state.data && state.data !== last) {
    update(state.data.nodes, state.time - state.took * 1000); // nodes answer at once, but a silent one delays the response
    clockOffset = new Date(state.data.time) - state.time;
    last = state.data;
  }
  return state;
}

export function update(nodes, time) {
  const newerFirst = ({ status: a }, { status: b }) => b.term - a.term || b.ready - a.ready || b.commit_index - a.commit_index;
  const [newest] = Object.values(nodes).sort(newerFirst);
  cluster.newest = newest;
  cluster.leader = newest.status.ready ? newest : undefined;
  cluster.members = newest.status.nodes.map((info) => {
    const statistics = Object.values(nodes).find(({ status }) => status.node === info.id);
    return { ...info, statistics, seen: statistics ? time : cluster.members.find(({ id }) => id === info.id)?.seen };
  });
  cluster.samples = cluster.samples.filter((sample) => sample.time > time - historyMs);
  if (time - cluster.samples.at(-1)?.time > maxGapSeconds * 1000) cluster.samples.push({ time }); // interrupts the lines
  const { leader } = cluster;
  cluster.samples.push({
    time,
    preparing: leader?.preparing ?? Number(newest.status.preparing),
    inDoubt: leader?.in_doubt ?? Number(newest.status.deciding),
    oldest: leader?.in_doubt_oldest_seconds,
    ...rates(lastNodes, nodes),
  });
  noteElection(nodes, time);
  lastNodes = nodes;
}

// Records when a leader began to serve, and the seconds of the pause before that. The leader measures both as
// durations, so no two clocks are compared. If it could not measure the pause, or the page has seen a longer one, the
// pause is what the page has seen, and is partial.
function noteElection(nodes, time) {
  cluster.elections = cluster.elections.filter((election) => election.time > time - historyMs);
  if (!cluster.leader) {
    if (Object.values(nodes).every(({ status }) => !status.leader)) leaderless = { from: leaderless?.from ?? time, to: time };
    return;
  }
  const { status: { term, node }, leading_seconds: seconds, pause_seconds: measured } = cluster.leader;
  const elected = time - seconds * 1000;
  // Nodes that are cut off know no leader even while one serves.
  const seen = leaderless ? (Math.min(leaderless.to, elected) - leaderless.from) / 1000 : 0;
  const partial = seen > (measured ?? 0);
  const isNew = elected > time - historyMs && !cluster.elections.some((election) => election.term === term);
  if (isNew && (measured !== undefined || elected > cluster.samples[0].time)) {
    cluster.elections.push({ term, leader: node, time: elected, pause: partial ? seen : measured, partial });
  }
  leaderless = undefined;
}

// Returns the rates between two responses. Every node counts the decisions in its log, so a survivor also knows those
// of a leader's last moments. A latency is known only to the node that led, and is null if that has failed.
function rates(earlier, later) {
  const pairs = Object.entries(later)
    .map(([id, now]) => ({ now, before: earlier[id], seconds: now.uptime_seconds - earlier[id]?.uptime_seconds }))
    .filter(({ seconds }) => seconds > 0 && seconds < maxGapSeconds); // the others did not respond before, or have restarted
  if (pairs.length === 0) return {};
  const rate = ({ now, before, seconds }, count) => Math.max(0, (count(now) ?? 0) - (count(before) ?? 0)) / seconds;
  // A node of an old term misses decisions, and one that catches up counts them late.
  const [witness] = pairs.toSorted((a, b) => b.now.status.term - a.now.status.term || b.before.status.applied_index - a.before.status.applied_index);
  const commits = rate(witness, (node) => node.commits);
  const aborts = Object.fromEntries(Object.keys(witness.now.aborts).map((reason) => [reason, rate(witness, (node) => node.aborts[reason])]));
  // Only the node that leads hears of rollbacks and retries of interactive transactions.
  const total = (count) => pairs.reduce((sum, pair) => sum + rate(pair, count), 0);
  for (const failure of new Set(pairs.flatMap(({ now }) => Object.keys(now.rollbacks ?? {})))) {
    aborts[failure] = total((node) => node.rollbacks?.[failure]);
  }
  const buckets = witness.now.latency.map(({ seconds }, i) => ({ seconds, count: total((node) => node.latency[i].count) }));
  const latency = (q) => quantile(buckets, q) ?? (commits > 0 ? null : undefined);
  return { commits, aborts, retried: total((node) => node.retried), p50: latency(0.5), p99: latency(0.99) };
}

// Interpolates within a cumulative bucket, like histogram_quantile in Prometheus.
export function quantile(buckets, q) {
  const rank = q * buckets.at(-1).count;
  if (rank === 0) return undefined;
  const i = buckets.findIndex(({ count }) => count >= rank);
  const [low, high] = [buckets[i - 1] ?? { seconds: 0, count: 0 }, buckets[i]];
  return low.seconds + (high.seconds - low.seconds) * (rank - low.count) / (high.count - low.count);
}

// Returns how many committed entries a member has not applied, or undefined.
export function lag({ statistics }) {
  return statistics && Math.max(0, cluster.newest.status.commit_index - statistics.status.applied_index);
}
