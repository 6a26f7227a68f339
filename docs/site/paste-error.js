// The search finds only pages that contain every word of the query. A real error message includes ids and names that no
// page contains, so this script reduces a pasted message to the fixed text that the error reference lists.
//
// stage.py defines errorMessages. Each element holds the fixed parts of one message, and the title of its entry.
document.addEventListener("beforeinput", (event) => {
  const pasted = (event.data ?? "").replace(/\s+/g, " ");
  const matches = errorMessages.filter(({ parts }) => parts.every((part) => pasted.includes(part)));
  if (matches.length === 0) return;

  // The cause comes before the advice, which several errors may share.
  const position = (message) => pasted.indexOf(message.parts[0]);
  const text = (message) => message.parts.join(" ");
  const [best] = matches.sort((a, b) => position(a) - position(b) || text(b).length - text(a).length);

  // A short message consists of words that many pages contain. Adding the title ranks its entry above those pages.
  const query = [best.title, ...text(best).split(" ").slice(0, 16)].join(" ");

  event.preventDefault();
  const input = event.composedPath()[0];
  input.value = query;
  input.dispatchEvent(new Event("input", { bubbles: true }));
});
