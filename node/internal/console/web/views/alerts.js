// The alerts of the cluster, its nodes and its participants. Every list and count of them comes from one query.

import { query } from '../api.js';
import { age } from '../cluster.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { card, mark, participantLink, transactionLink } from '../widgets.js';

export const queryAlerts = () => query('alerts', {}, 3);

export const isCritical = ({ severity }) => severity === 'CRITICAL';

// Returns a card with the critical alerts first, or nothing if there are no alerts.
export function alertsCard(title, alerts) {
  const { error, time } = queryAlerts();
  return alerts.length > 0 && card(title, [format.count(alerts.length, 'alert'), error && ` as of ${format.dateTime(time)}`],
    h('ul.items', alerts.toSorted((a, b) => isCritical(b) - isCritical(a)).map(alertItem)));
}

export function alertItem(alert) {
  const place = alert.participant ? participantLink(alert.participant) : alert.caller || alert.source;
  return h('li.marked.alert', mark(isCritical(alert) ? 'bad' : 'warn'), h('div',
    h('h3.mono', alert.name),
    h('p.note', `${format.words(alert.severity)} at `, place, ` for ${format.duration(age(alert.starts_at))}`),
    h('p', alert.summary),
    h('p.note', alert.action),
    h('p.row', alert.transactions.slice(0, 3).map(transactionLink))));
}
