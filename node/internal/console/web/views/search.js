// The result of the search field. A single match leads straight to its page.

import { query } from '../api.js';
import { h } from '../dom.js';
import { heading, href, loaded, table } from '../widgets.js';

const transactionsOf = (name) => href('transactions', { reports: true, name });

export function search({ text = '' }) {
  const state = query('search', { text }, Infinity);
  const { id, names } = state.data ?? {};
  if (id) location.replace(href('transaction', { id }));
  else if (names?.length === 1) location.replace(transactionsOf(names[0]));

  const column = ['Name', '', (name) => h('a', { href: transactionsOf(name) }, name)];
  return [
    heading('Search', ['Transaction names that contain ', h('strong', text)]),
    loaded(state, () => !id && h('div.card', table([column], names, 'No recent transaction has such a name or id.'))),
  ];
}
