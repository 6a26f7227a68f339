// An operator's actions. Each shows its effects and asks for a reason before it runs.

import { post } from './api.js';
import { cluster } from './cluster.js';
import { h, withFields } from './dom.js';
import * as format from './format.js';
import { badge, notice, toast } from './widgets.js';

// The previews, by the action names of action.go. An action with a risk can break atomicity or hide that it is broken.
const previews = {
  'abort': ({ id }) => ({
    label: 'Abort',
    effects: [
      `If ${id} is still undecided, the leader logs ABORT and every prepared branch rolls back.`,
      'If it has not begun, it can no longer begin.',
      'If it has already been decided, nothing changes.',
    ],
  }),
  'retry': ({ id, participant }) => ({
    label: 'Retry now',
    effects: [`The leader sends the pending calls ${id ? `for ${id}` : `to ${participant}`} without waiting for their backoff.`, 'No decision changes.'],
  }),
  'give-up': ({ id, participant }) => ({
    label: `Give up ${participant}`,
    effects: [`The leader stops sending the decision for ${id} to ${participant}.`, 'The transaction is retained until an operator acknowledges it.'],
    risk: `The data in ${participant} may be inconsistent with the decision. Do this only if the participant is permanently lost.`,
  }),
  'acknowledge': ({ id }) => ({
    label: 'Acknowledge',
    effects: [`${id} no longer raises an alert, and its record can expire.`, 'No data changes.'],
    risk: 'You will get no further alerts about this transaction. Check and repair the data first.',
  }),
  'decide-commit': ({ id, run }) => ({
    label: 'Decide COMMIT',
    effects: [`The leader logs COMMIT for ${id}, and every prepared branch${run ? ` of run ${run}` : ''} commits.`],
    risk: 'If the lost decision was ABORT or a branch never prepared, the transaction is only partially applied. A branch that a failed call has left behind commits too.',
  }),
  'decide-abort': ({ id }) => ({
    label: 'Decide ABORT',
    effects: [`Every prepared branch of ${id} rolls back.`, 'The leader refuses if it finds that their run has committed, or cannot ask a database.'],
    risk: 'If the lost decision was COMMIT, branches that have applied it stay committed.',
  }),
  'transfer': ({ node }) => ({
    label: 'Make leader',
    effects: [`${node} catches up and becomes the leader in a new term.`, 'Running transactions pause briefly and resume on the new leader.'],
  }),
  'backup': () => ({
    label: 'Download a backup',
    effects: ['A node copies the replicated state while transactions continue.', 'Your browser saves the file. It contains payloads and results, so keep it private.'],
  }),
};

export function safetyBadge(request) {
  return previews[request.action](request).risk ? badge('bad', 'Check first') : badge('good', 'Safe');
}

// request is {action, id, participant, run, node}. The cluster also refuses a viewer who enables the button.
export function actionButton(request) {
  const { label, risk } = previews[request.action](request);
  const disabled = !cluster.newest.operator;
  return h('button', {
    class: risk && 'danger', name: request.action, disabled, title: disabled && 'Requires the operator role', onclick: () => confirm(request),
  }, `${label}…`);
}

// The audit log limits a reason in bytes, and most scripts need more than one for a letter.
const maxReasonBytes = 512;

function checkLength({ target }) {
  const excess = new TextEncoder().encode(target.value).length - maxReasonBytes;
  const problem = excess > 0 ? `Shorten the reason by ${format.count(excess, 'byte')}. The limit is ${maxReasonBytes}, and a letter takes up to four.` : '';
  target.setCustomValidity(problem);
  target.closest('form').querySelector('.excess').textContent = problem;
}

function confirm(request) {
  const { label, effects, risk } = previews[request.action](request);
  const dialog = document.querySelector('dialog');
  const failure = h('div');
  const submit = h('button.primary', { class: risk && 'danger' }, label);
  let running; // the AbortController of the request

  // A disabled button would lose the focus, so it is only marked as such.
  async function run({ reason }) {
    if (running) return;
    running = new AbortController();
    const { signal } = running;
    submit.setAttribute('aria-disabled', true);
    failure.replaceChildren();
    try {
      const result = await post('api/action', { ...request, reason }, signal);
      toast(result instanceof Blob ? save(result) : result);
      if (submit.isConnected) dialog.close();
    } catch (error) {
      if (signal.aborted) toast(`${label}: the request was stopped. If it had already taken effect, the audit log shows that.`);
      else failure.replaceChildren(notice('bad', error.message));
    }
    running = undefined;
    submit.removeAttribute('aria-disabled');
  }

  dialog.onclose = () => running?.abort();
  dialog.replaceChildren(h('form.stack', { onsubmit: withFields(run) },
    h('h2.row', { id: 'dialog-title' }, label, safetyBadge(request)),
    h('ul.effects', effects.map((effect) => h('li', effect))),
    risk && notice('warn', risk),
    h('label.field', 'Reason', h('input', { name: 'reason', required: true, autocomplete: 'off', oninput: checkLength }),
      h('span.note.excess', { role: 'status' }),
      h('span.note', `Recorded in the audit log under your identity, ${cluster.newest.caller}.`)),
    failure,
    h('div.row.end', h('button', { type: 'button', onclick: () => dialog.close() }, 'Cancel'), submit)));
  dialog.showModal();
}

function save(backup) {
  const name = `concordat-${new Date().toISOString().replace(/[-:]|\.\d+/g, '')}.backup`;
  const url = URL.createObjectURL(backup);
  h('a', { href: url, download: name }).click();
  URL.revokeObjectURL(url);
  return `Downloading ${name}.`;
}
