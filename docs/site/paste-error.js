// The search finds only pages that contain every word of the query. A real error message includes ids and names that no
// page contains, so this script reduces a pasted message to the fixed text that the error reference lists.
//
// stage.py defines errorMessages. Each element holds the fixed parts of one message, in order.
document.addEventListener("beforeinput", (event) => {
  const pasted = (event.data ?? "").replace(/\s+/g, " ");
  const matches = errorMessages.filter((parts) => parts.every((part) => pasted.includes(part)));
  if (matches.length === 0) return;

  // The cause comes before the advice, which several errors may share.
  matches.sort((a, b) => pasted.indexOf(a[0]) - pasted.indexOf(b[0]) || b.join().length - a.join().length);
  const firstWords = matches[0].join(" ").split(" ").slice(0, 16);

  event.preventDefault();
  const input = event.composedPath()[0];
  input.value = firstWords.join(" ");
  input.dispatchEvent(new Event("input", { bubbles: true }));
});
