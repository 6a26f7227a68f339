// Keeps the user's place, which is the scroll position and the keyboard focus, while the page changes.

const scrollOf = new Map(JSON.parse(sessionStorage.scrollOf ?? '[]')); // by history entry
let entry = currentEntry();
let wantedScroll = scrollOf.get(entry); // set until the page has the content to scroll to
const linkOf = new Map(); // by history entry: {href, index} of the link that had the keyboard's focus
let wantedLink; // set until the page has its content
let focusTrail = []; // the element that last had the focus, and the ancestors that can take it

history.scrollRestoration = 'manual'; // the browser would try before the data has loaded

// Returns the id of the current history entry, and gives a new entry one.
function currentEntry() {
  if (!history.state?.entry) history.replaceState({ entry: `${Date.now()}-${Math.random()}` }, '');
  return history.state.entry;
}

const linksTo = (href) => [...document.links].filter((link) => link.href === href);

function focusedLink() {
  const link = document.querySelector('a:focus-visible');
  return link && { href: link.href, index: linksTo(link.href).indexOf(link) };
}

// Call it before each draw, because one can come between a change of the URL and its hashchange event.
export function noteNavigation() {
  if (currentEntry() === entry) return;
  scrollOf.set(entry, wantedScroll ?? scrollY);
  linkOf.set(entry, wantedLink ?? focusedLink());
  entry = currentEntry();
  wantedLink = linkOf.get(entry);
  wantedScroll = scrollOf.get(entry);
  if (wantedScroll === undefined) scrollTo(0, 0);
}

// Call it after each draw. If the focused control has gone, the nearest thing around it takes the focus.
export function restorePlace() {
  if (wantedScroll !== undefined) {
    scrollTo(0, wantedScroll);
    if (!document.querySelector('[aria-busy]')) wantedScroll = undefined;
  }
  if (wantedLink && !document.querySelector('[aria-busy]')) {
    linksTo(wantedLink.href)[wantedLink.index]?.focus({ preventScroll: true });
    wantedLink = undefined;
  }
  for (const element of focusTrail) {
    if (document.activeElement === document.body) element.focus({ preventScroll: true });
  }
}

document.getElementById('page').addEventListener('focusin', ({ target }) => {
  focusTrail = [];
  for (let element = target; element; element = element.parentElement.closest('[tabindex]')) focusTrail.push(element);
});

// The positions outlast a reload.
addEventListener('pagehide', () => {
  sessionStorage.scrollOf = JSON.stringify([...scrollOf.set(entry, wantedScroll ?? scrollY)]);
});

// The user may take the focus away on purpose, or scroll before the data arrives.
addEventListener('pointerdown', () => { if (!document.querySelector('dialog').open) focusTrail = []; });
for (const type of ['keydown', 'pointerdown']) addEventListener(type, () => { wantedLink = undefined; });
addEventListener('wheel', () => { wantedScroll = undefined; }, { passive: true });
