// An operator's actions. Each shows its effects and asks for a reason before it runs.

import { post } from './api.js';
import { cluster } from './cluster.js';
import { h, withFields } from './dom.js';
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

function confirm(request) {
  const { label, effects, risk } = previews[request.action](request);
  const dialog = document.querySelector('dialog');
  const failure = h('div');
  const submit = h('button.primary', { class: risk && 'danger' }, label);

  async function run({ reason }) {
    submit.disabled = true;
    try {
      const result = await post('api/action', { ...request, reason });
      toast(result instanceof Blob ? save(result) : result);
      if (submit.isConnected) dialog.close();
    } catch (error) {
      if (submit.checkVisibility()) failure.replaceChildren(notice('bad', error.message));
      else toast(`${label} failed: ${error.message}`); // the user has closed the dialog
    }
    submit.disabled = false;
  }

  dialog.replaceChildren(h('form.stack', { onsubmit: withFields(run) },
    h('h2.row', { id: 'dialog-title' }, label, safetyBadge(request)),
    h('ul.effects', effects.map((effect) => h('li', effect))),
    risk && notice('warn', risk),
    h('label.field', 'Reason', h('input', { name: 'reason', required: true, maxlength: 512, autocomplete: 'off' }),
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
