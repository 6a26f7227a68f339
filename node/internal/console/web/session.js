// Signing in and out. A session is a cookie together with the key in localStorage; see keyHeader in handler.go.

import { about, post, refresh } from './api.js';
import { h, withFields } from './dom.js';
import { notice } from './widgets.js';

let failure; // the message of the last sign-in, if it failed

async function signIn({ secret = '' }) {
  try {
    localStorage.sessionKey = (await post('sign-in', { secret: secret.trim() })).key;
    failure = undefined;
  } catch (error) {
    failure = error.message;
  }
  refresh();
}

export async function signOut() {
  try {
    await post('sign-out');
  } finally {
    delete localStorage.sessionKey;
    location.reload();
  }
}

// A link may open in another tab, so the page that needed the sign-in is kept in storage, for this many ms.
const wantedFor = 10 * 60 * 1000;

// Uses the code in a link, and replaces it in the address bar with the page that the user wanted.
export async function acceptLink() {
  const [, secret] = location.hash.match(/^#code=([A-Z2-7]{26})$/) ?? [];
  if (!secret) return;
  const { hash, time } = JSON.parse(localStorage.wantedPage ?? '{}');
  delete localStorage.wantedPage;
  history.replaceState(null, '', Date.now() - time < wantedFor ? hash : '#/overview');
  await signIn({ secret });
}

export function signInPage(error) {
  if (location.hash.startsWith('#/')) localStorage.wantedPage = JSON.stringify({ hash: location.hash, time: Date.now() });
  const withToken = [
    h('p', `Node ${about.node} needs a token from an operator:`),
    h('code', 'concordat token create viewer/NAME'),
    h('label.field', 'Token', h('input', { name: 'secret', type: 'password', required: true, placeholder: 'cct_…' })),
    h('button.primary', 'Sign in'),
  ];
  const withLink = [
    h('p', 'Open the link printed in your terminal. ',
      about.lasting_link ? 'It works for as long as the command runs.' : 'Each link works once and expires after 60 seconds.'),
    !about.lasting_link && h('button.primary', 'Print a new link'),
  ];
  // The cluster may also refuse the certificate of 'concordat ui', and then another link does not help.
  const refused = error.status === 403 || (!about.node && localStorage.sessionKey);
  const problem = failure ?? (refused && error.message);
  return h('main.sign-in', h('form.card.stack', { onsubmit: withFields(signIn) },
    h('img', { src: 'logo.svg', alt: '', width: 40, height: 40 }),
    h('h1', 'Sign in to Concordat'),
    about.node ? withToken : withLink,
    problem && notice('warn', problem)));
}
