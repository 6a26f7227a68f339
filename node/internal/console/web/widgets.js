// The parts that several views use. A tone is a color with a meaning: good, warn, bad, info or quiet.

import { queryString } from './api.js';
import { h } from './dom.js';
import * as format from './format.js';

// Outlines on a grid of 16 by 16.
const icons = {
  overview: 'M1.5 8.5h3l2-5.5 3 10 2-4.5h3',
  transactions: 'M2.5 5h11L11 2.5M13.5 11h-11L5 13.5',
  participants: 'M2.5 4a5.5 2 0 0 0 11 0 5.5 2 0 0 0-11 0v8a5.5 2 0 0 0 11 0V4M2.5 8a5.5 2 0 0 0 11 0',
  members: 'M6 2h4v4H6zM1.5 10h4v4h-4zM10.5 10h4v4h-4zM8 6v2M3.5 10V8h9v2',
  audit: 'M3 1.5h7l3 3v10H3zM6 8h4M6 11h4',
  backups: 'M8 2v8M5 7l3 3 3-3M2.5 10.5v3h11v-3',
  search: 'M2.5 7a4.5 4.5 0 0 0 9 0 4.5 4.5 0 0 0-9 0M10.5 10.5 14 14',
  theme: 'M13.5 9.5A6 6 0 1 1 6.5 2.5a5 5 0 0 0 7 7',
  good: 'M3.5 8.5l3 3 6-7',
  warn: 'M8 3.5V9M8 12.5h0',
  bad: 'M4.5 4.5l7 7M11.5 4.5l-7 7',
  quiet: 'M4 8h0M8 8h0M12 8h0',
};

// Explains a label that a new user may not know, when the pointer rests on it.
export const hints = {
  Term: "The current Raft term, which increases with each election.",
  Lag: 'Committed log entries that this node has not applied yet.',
  Faults: 'The share that failed. A rollback that the application chose, as for a declined payment, is not a fault.',
  Condition: "A condition in a submitted transaction was false, such as a counter's minimum.",
};

export function icon(name) {
  return h('svg.icon', { viewBox: '0 0 16 16', 'aria-hidden': true }, h('path', { d: icons[name] }));
}

export function mark(tone) {
  return h('span.mark', { class: tone }, icon(tone));
}

export function badge(tone, text) {
  return h('span.badge', { class: tone }, text);
}

const stateTones = {
  PREPARING: 'info', COMMITTING: 'warn', ABORTING: 'warn', COMMITTED: 'good', MAY_HAVE_COMMITTED: 'bad', RUNNING: 'info', SPLIT: 'bad',
};

// isDoubtful means that a participant may not have applied the decision.
export function stateBadge(state, isDoubtful, suffix) {
  return badge(isDoubtful ? 'warn' : stateTones[state.replace(/^STATE_/, '')] ?? 'quiet', [format.words(state), suffix]);
}

export function roleBadge({ statistics, voter }) {
  if (!statistics) return badge('bad', 'No response');
  const { role } = statistics.status;
  return badge({ Leader: 'info', Follower: 'quiet' }[role] ?? 'warn', voter ? role : 'Learner');
}

export function href(view, parameters = {}) {
  return `#/${view}${queryString(parameters)}`;
}

export function transactionLink(id) {
  return h('a.mono', { href: href('transaction', { id }), title: id }, id);
}

// A long name breaks after a dot or a slash, if it has one.
export function nameText(name) {
  return name.split(/(?<=[./])/).map((part) => [part, h('wbr')]);
}

export function participantLink(name) {
  return h('a', { href: href('participant', { name }) }, name);
}

// Links to the console of a member, where the user signs in again.
export function consoleLink({ http_address: address }, text) {
  const url = `${location.protocol}//${address}/console/`;
  return address && URL.canParse(url) ? h('a', { href: url }, text) : text;
}

export function heading(title, description, ...controls) {
  return h('div.heading', h('div', h('h1', title), h('p', description)), controls);
}

export function card(title, note, ...content) {
  return h('section.card', { tabindex: -1 }, h('header', h('h2', title), h('span.note', note)), content);
}

// Shows a shell command. Lines break between its words, not at the hyphens of a flag.
export function commandLine(command) {
  return h('code', command.split(' ').map((word) => [h('span.word', word), ' ']));
}

export function empty(text) {
  return h('p.empty', text);
}

export function notice(tone, ...content) {
  return h('div.notice', { class: tone, role: 'alert' }, mark(tone), h('p', content));
}

// Shows labeled values, given as an object.
export function figures(values) {
  return h('dl.figures', Object.entries(values).map(([label, value]) => h('div', h('dt', { title: hints[label] }, label), h('dd', value))));
}

// Draws the data of a query. After an error, it keeps the last data and says how old they are.
export function loaded({ data, error, time }, draw) {
  return h('div.stack',
    h('div', error && notice('warn', error.message, data && `. Showing data as of ${format.dateTime(time)}.`)),
    data ? draw(data) : !error && h('p.empty', { 'aria-busy': true }, 'Loading…'));
}

// Each column is [title, class, cell(row)]. The class sets the width, so that the content never does.
export function table(columns, rows, textIfEmpty) {
  if (rows.length === 0) return empty(textIfEmpty);
  return h('table',
    h('thead', h('tr', columns.map(([title, style]) => h('th', { class: style, title: hints[title] }, title)))),
    h('tbody', rows.map((row) => h('tr', columns.map(([title, style, cell]) => h('td', { class: style, 'data-title': title }, cell(row)))))));
}

// A list stops updating while this is true, so that a row does not change just before the user opens it.
export function pointsAtRow(within = 'main') {
  return Boolean(document.querySelector(`${within} tbody a:is(:hover, :focus-visible)`));
}

// A card with the data of a query, which stands still and says so while the user points at one of its rows. The query
// itself goes on, so the rest of the page stays current.
export function steadyCard(title, note, state, draw) {
  const isHeld = state.shown && pointsAtRow(`[aria-label="${title}"]`);
  if (!isHeld) state.shown = { data: state.data, error: state.error, time: state.time };
  const element = card(title, [isHeld && badge('quiet', `Paused at ${format.time(state.shown.time)}`), note], loaded(state.shown, draw));
  element.setAttribute('aria-label', title);
  return element;
}

// Links to the first and the next page. cursor names the parameter that selects a page.
export function pager(view, parameters, cursor, next) {
  const link = (text, enabled, value) => h('a.button', {
    href: enabled ? href(view, { ...parameters, [cursor]: value }) : undefined, role: 'link', 'aria-disabled': !enabled,
  }, text);
  return h('nav.row', { 'aria-label': 'Pages' }, link('First page', parameters[cursor]), link('Next page', next, next));
}

let toastTimer;

export function toast(text) {
  const element = document.getElementById('toast');
  element.replaceChildren(h('p', text));
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => element.replaceChildren(), 8000);
}
