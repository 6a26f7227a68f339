// Requests to the server, and polling.

import { redraw } from './dom.js';

// Who serves the page: {node, demo, lasting_link}. node is empty for 'concordat ui', 'concordat dev' and the demo.
export const about = await (await fetch('about')).json();

const readTimeout = 7000; // ms; longer than the server's
const retrySeconds = 2; // the longest wait after a failed read, so that an error does not outlast its cause

// Returns the JSON or the file of a response. A failure throws an Error, with a status if the server responded.
async function request(path, options) {
  const headers = { 'Content-Type': 'application/json', 'Concordat-Session-Key': localStorage.sessionKey ?? '' };
  const response = await fetch(path, { headers, ...options }).catch(() => {
    throw new Error(`${about.node || 'The command that serves this page'} is not responding`);
  });
  const body = await (response.headers.get('Content-Type') === 'application/json' ? response.json() : response.blob());
  if (!response.ok) throw Object.assign(new Error(body.message ?? response.statusText), { status: response.status });
  return body;
}

// Sends a change. Afterwards, all queries load again. signal is an optional AbortSignal.
export async function post(path, body = {}, signal) {
  try {
    return await request(path, { method: 'POST', body: JSON.stringify(body), signal });
  } finally {
    refresh();
  }
}

// Encodes the parameters that have a value.
export function queryString(parameters) {
  const text = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  return text && `?${text}`;
}

const queries = new Map(); // by path

// Returns the latest state of a GET: {data, time, took, error}. The first three describe the last success; took is in
// seconds. The query loads every `seconds` for as long as each render of the page asks for it. A view that derives
// the interval from the state sets state.seconds instead.
export function query(name, parameters = {}, seconds = 1) {
  const path = `api/${name}${queryString(parameters)}`;
  if (!queries.has(path)) queries.set(path, { started: -Infinity, took: 0 });
  return Object.assign(queries.get(path), { seconds, used: true });
}

export function refresh() {
  for (const state of queries.values()) state.started = -Infinity;
  redraw();
}

// Runs after each render. It forgets the queries that the render did not use, and starts those that are due.
export function poll() {
  const slack = 300; // ms; a timer that fires early must not skip a turn
  for (const [path, state] of queries) {
    const seconds = state.error ? Math.min(state.seconds, retrySeconds) : state.seconds;
    if (!state.used) queries.delete(path);
    else if (!state.loading && performance.now() - state.started >= seconds * 1000 - slack) load(path, state);
    state.used = false;
  }
}

async function load(path, state) {
  const started = performance.now();
  Object.assign(state, { started, loading: true });
  try {
    const data = await request(path, { signal: AbortSignal.timeout(readTimeout) });
    Object.assign(state, { data, error: undefined, time: Date.now(), took: (performance.now() - started) / 1000 });
  } catch (error) {
    state.error = error;
  }
  state.loading = false;
  redraw();
}
