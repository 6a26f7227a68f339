// The search finds only pages that contain every word of the query. A real error message includes ids and names that no
// page contains, so this script replaces a pasted message with a query for the entry that the message names.
//
// stage.py defines errorQueries, which maps the name of each error to that query.
document.addEventListener("beforeinput", (event) => {
  const names = [...(event.data ?? "").matchAll(/\[([a-z0-9-]+)\]/g)].map((match) => match[1]);
  const name = names.find((name) => Object.hasOwn(errorQueries, name));
  if (!name) return;

  event.preventDefault();
  const input = event.composedPath()[0];
  input.value = errorQueries[name];
  input.dispatchEvent(new Event("input", { bubbles: true }));
});
