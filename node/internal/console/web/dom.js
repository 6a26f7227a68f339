// Creates elements and updates the page. Strings always become text nodes, never markup.

const svgTags = new Set(['svg', 'path', 'line', 'rect', 'text']);
const handlers = ['onclick', 'onchange', 'oninput', 'onsubmit', 'onpointermove', 'onpointerleave'];

// Control characters and bidirectional marks could hide or reorder the text around them.
const invisible = /(?![\n\t])[\p{Cc}\p{Bidi_Control}]/gu;

function visible(text) {
  return text.replace(invisible, (c) => `\\u${c.codePointAt(0).toString(16).padStart(4, '0')}`);
}

const isPresent = (value) => value !== undefined && value !== null && value !== false;

// h('a.button', {href}, 'text') returns an element. The attributes are optional. Children may be nested in arrays.
// Attributes and children that are undefined, null or false are left out.
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split('.');
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  const element = svgTags.has(tag) ? document.createElementNS('http://www.w3.org/2000/svg', tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (handlers.includes(name)) element[name] = value;
    else if (isPresent(value)) element.setAttribute(name, value);
  }
  if (classes.length) element.classList.add(...classes);
  element.append(...children.flat(Infinity).filter(isPresent).map((child) => child instanceof Node ? child : visible(String(child))));
  return element;
}

// Makes the children of live equal to those of wanted. It reuses nodes, so focus, selection and typed text survive.
export function patchChildren(live, wanted) {
  const children = [...wanted.childNodes];
  while (live.childNodes.length > children.length) live.lastChild.remove();
  children.forEach((child, i) => i < live.childNodes.length ? patch(live.childNodes[i], child) : live.append(child));
}

function patch(live, wanted) {
  if (live.nodeName !== wanted.nodeName) {
    live.replaceWith(wanted);
  } else if (live instanceof Text) {
    if (live.data !== wanted.data) live.data = wanted.data;
  } else {
    patchAttributes(live, wanted);
    patchChildren(live, wanted);
  }
}

function patchAttributes(live, wanted) {
  // Once the user has chosen an option, its attribute no longer selects it.
  if (live instanceof HTMLOptionElement && wanted.defaultSelected && !live.defaultSelected) live.selected = true;
  for (const name of live.getAttributeNames()) {
    if (!wanted.hasAttribute(name) && name !== 'open') live.removeAttribute(name); // the user opens <details>
  }
  for (const { name, value } of wanted.attributes) {
    if (live.getAttribute(name) !== value) live.setAttribute(name, value);
  }
  for (const name of handlers) live[name] = wanted[name];
}

// Returns a submit handler that passes the form's fields to handle.
export function withFields(handle) {
  return (event) => {
    event.preventDefault();
    handle(Object.fromEntries(new FormData(event.target)));
  };
}

// Asks main.js to draw the page again.
export function redraw() {
  dispatchEvent(new Event('redraw'));
}
