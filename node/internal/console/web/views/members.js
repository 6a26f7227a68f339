// The nodes of the cluster.

import { actionButton } from '../actions.js';
import { about } from '../api.js';
import { cluster, lag } from '../cluster.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { card, consoleLink, figures, heading, roleBadge, table } from '../widgets.js';

export function members() {
  const { status } = cluster.newest;
  const voters = cluster.members.filter(({ voter }) => voter);
  const quorum = Math.floor(voters.length / 2) + 1;
  const node = ['Node', 'narrow', (m) => h('strong', m.id)];
  const canLead = (m) => m.voter && m.statistics && cluster.leader && m.statistics !== cluster.leader;
  return [
    heading('Members', `Cluster ${status.cluster_id}, generation ${status.generation}`),
    h('div.card.totals', figures({
      'Voters': voters.length,
      'Quorum': quorum,
      'Current fault tolerance': Math.max(0, voters.filter(({ statistics }) => statistics).length - quorum),
      'Cluster version': status.cluster_version,
    })),
    card('Replication', '', table([
      node,
      ['Role', 'medium', roleBadge],
      ['Version', 'dim optional', (m) => m.statistics?.status.version ?? format.dash],
      ['Uptime', 'number optional', (m) => format.duration(m.statistics?.uptime_seconds)],
      ['Applied index', 'number medium', (m) => format.number(m.statistics?.status.applied_index)],
      ['Lag', 'number', (m) => format.number(lag(m))],
      ['Action', 'number medium', (m) => canLead(m) ? actionButton({ action: 'transfer', node: m.id }) : format.dash],
    ], cluster.members)),
    card('Addresses', '', table([
      node,
      ['gRPC', '', (m) => m.rpc_address],
      ['Raft', '', (m) => m.raft_address],
      ['HTTP', '', (m) => about.node ? consoleLink(m, m.http_address) : m.http_address],
    ], cluster.members)),
  ];
}
