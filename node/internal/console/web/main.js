// The frame of the console. The page is a function of the URL and the latest responses: draw builds all of it, and
// patchChildren applies the difference.
//
//   dom.js      elements            api.js      requests and polling    session.js  signing in
//   widgets.js  tables and badges   cluster.js  nodes and samples       actions.js  previews and reasons
//   format.js   numbers and times   chart.js    line charts             demo.js     the demo's panel
//   place.js    scroll and focus
//   views/      one function for each view, from the URL's parameters to elements

import { about, poll } from './api.js';
import { cluster, followCluster } from './cluster.js';
import { demoPanel } from './demo.js';
import { h, patchChildren, redraw, withFields } from './dom.js';
import * as format from './format.js';
import { noteNavigation, restorePlace } from './place.js';
import { acceptLink, signInPage, signOut } from './session.js';
import { isCritical, queryAlerts } from './views/alerts.js';
import { audit, backups } from './views/audit.js';
import { members } from './views/members.js';
import { overview } from './views/overview.js';
import { participant, participants } from './views/participants.js';
import { search } from './views/search.js';
import { transaction } from './views/transaction.js';
import { transactions } from './views/transactions.js';
import { badge, consoleLink, heading, href, icon, notice } from './widgets.js';

const views = { overview, transactions, transaction, search, participants, participant, members, audit, backups };
const sections = {
  overview: 'Overview', transactions: 'Transactions', participants: 'Participants', members: 'Members', audit: 'Audit log', backups: 'Backups',
};
const parents = { transaction: 'transactions', search: 'transactions', participant: 'participants' };

function page() {
  const nodes = followCluster();
  if ([401, 403].includes(nodes.error?.status)) return signInPage(nodes.error);
  const [, name, parameters] = location.hash.match(/^#\/(\w+)(.*)/) ?? [];
  const view = Object.hasOwn(views, name) ? name : 'overview';
  const section = parents[view] ?? view;
  document.title = `${sections[section]} · Concordat`;
  return h('div.frame',
    h('button.skip', { onclick: focusContent }, 'Skip to content'),
    sidebar(section),
    topBar(nodes),
    h('main.stack', { tabindex: -1, 'aria-busy': !nodes.data, 'data-url': location.hash },
      h('div', staleNotice(nodes)),
      nodes.data ? views[view](Object.fromEntries(new URLSearchParams(parameters))) : heading('Connecting…')));
}

function sidebar(current) {
  const alerts = cluster.newest && queryAlerts().data?.alerts || [];
  const problems = {
    overview: [alerts.length, 'alerts', alerts.some(isCritical) ? 'bad' : 'warn'],
    transactions: [cluster.newest?.status.needs_operator, 'need an operator'],
    members: [cluster.members.filter(({ statistics }) => !statistics).length, 'not responding'],
  };
  const counter = ([count, title, tone = 'warn'] = []) => count > 0 && h('span.counter', { class: tone, title }, count);
  return h('aside.sidebar',
    h('a.brand', { href: href('overview') }, h('img', { src: 'logo.svg', alt: '', width: 28, height: 28 }), 'Concordat'),
    h('nav', { 'aria-label': 'Views' }, Object.entries(sections).map(([view, title]) =>
      h('a', { href: href(view), 'aria-current': view === current && 'page' }, icon(view), title, counter(problems[view])))),
    about.demo && demoPanel(),
    about.node && h('p.source', `Served by ${about.node}.`, otherConsoles()));
}

function otherConsoles() {
  const others = cluster.members.filter(({ id }) => id !== about.node);
  return others.length > 0 && [' Other nodes:', others.map((member) => [' ', consoleLink(member, member.id)])];
}

function topBar({ error, time }) {
  const find = ({ text }) => location.assign(href('search', { text: text.trim() }));
  const caller = cluster.newest?.caller;
  return h('header.top-bar',
    h('form.search', { role: 'search', onsubmit: withFields(find) },
      icon('search'),
      h('input', { name: 'text', required: true, autocomplete: 'off', placeholder: 'Find a transaction by id or name', 'aria-label': 'Transaction id or name' }),
      h('kbd', '/')),
    h('span.freshness', error ? badge('bad', `As of ${format.time(time)}`) : badge('good', `Live ${format.time(time)}`)),
    h('span.caller', caller, cluster.newest?.operator === false && ' (read-only)'),
    h('button.plain', { 'aria-label': 'Toggle dark mode', onclick: switchTheme }, icon('theme')),
    localStorage.sessionKey && h('button.plain', { name: 'sign-out', onclick: signOut }, 'Sign out'));
}

// If the page cannot show the cluster's current state, says what it does know and since when.
function staleNotice({ error, time }) {
  const links = about.node && otherConsoles();
  if (error) return notice('bad', error.message, time ? `. Showing data as of ${format.dateTime(time)}.` : '.', links);
  const status = cluster.newest?.status;
  if (!status || status.leader) return undefined;
  const since = status.contact_seconds > 0 ? ` since ${format.dateTime(time - status.contact_seconds * 1000)}` : '';
  return notice('warn', `${status.node} has not heard from a leader${since}. It has applied the log up to index ${status.applied_index}.`, links);
}

function switchTheme() {
  const dark = localStorage.theme ? localStorage.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
  localStorage.theme = dark ? 'light' : 'dark';
  redraw();
}

function focusContent() {
  document.querySelector('main')?.focus({ preventScroll: true });
}

function draw() {
  noteNavigation();
  document.documentElement.className = localStorage.theme ?? '';
  patchChildren(document.getElementById('page'), h('div', page()));
  restorePlace();
  poll();
}

await acceptLink();

document.querySelector('dialog').addEventListener('close', redraw);

// A hidden tab gets no animation frames, so it neither draws nor polls.
let frame;
addEventListener('redraw', () => {
  cancelAnimationFrame(frame);
  frame = requestAnimationFrame(draw);
});

addEventListener('hashchange', async ({ oldURL, newURL }) => {
  document.querySelector('dialog').close(); // its action belongs to the page that the user has left
  await acceptLink();
  noteNavigation();
  if (oldURL.split('?')[0] !== newURL.split('?')[0]) focusContent(); // a filter keeps the focus
  draw();
});

addEventListener('keydown', (event) => {
  if (event.key !== '/' || event.target.matches('input, select')) return;
  event.preventDefault();
  document.querySelector('.search input')?.select();
});

setInterval(redraw, 1000);
draw();
