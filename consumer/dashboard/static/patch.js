// Changes a page in place to match a fresh copy, and tells beforehand whether that would disturb the user.
// This is the refresh rule of actions.py.
const CONTROLS = ":is(a, button, input, select, summary)";
// The first of these attributes that an element has tells it from its siblings.
const IDENTIFIERS = ["id", "rel", "href", "name", "value", "aria-labelledby", "aria-label"];
const AIMING_MS = 500; // a pointer that has moved within this time may be on its way to any control
let pointerMovedAt = -Infinity;
document.addEventListener("pointermove", () => (pointerMovedAt = performance.now()));

// Siblings with the same identity are matched in their order.
function identity(node) {
  if (node.nodeType !== Node.ELEMENT_NODE) {
    // The white space after a row comes and goes with that row, so that no other row has to be moved past it.
    const previous = node.previousElementSibling;
    return `${node.nodeName} ${previous && identity(previous)}`;
  }
  // Attributes are read with getAttribute, because a field named "id" hides its form's property of that name.
  const identifier = IDENTIFIERS.map((name) => node.getAttribute(name)).find(Boolean);
  const header = node.matches("tr") && node.querySelector("th[scope=row]")?.firstChild;
  const kind = node.classList[0]; // any further classes give a state
  return `${node.nodeName} ${kind} ${identifier ?? header?.href ?? header?.textContent}`;
}

export function patch(old, fresh) {
  if (old.nodeType === Node.ELEMENT_NODE) {
    patchAttributes(old, fresh);
    patchChildren(old, fresh);
  } else if (old.nodeValue !== fresh.nodeValue) {
    old.nodeValue = fresh.nodeValue;
  }
}

function patchAttributes(old, fresh) {
  const names = new Set([...old.getAttributeNames(), ...fresh.getAttributeNames()]);
  names.delete("open"); // the user opens and closes details
  for (const name of names) {
    const value = fresh.getAttribute(name);
    if (value === null) old.removeAttribute(name);
    else if (value !== old.getAttribute(name)) old.setAttribute(name, value);
  }
}

function patchChildren(old, fresh) {
  const unmatched = [...old.childNodes].map((node) => ({ node, identity: identity(node) }));
  const children = [...fresh.childNodes].map((child) => {
    const wanted = identity(child);
    const index = unmatched.findIndex((each) => each.identity === wanted);
    if (index < 0) return child.cloneNode(true);
    const [{ node }] = unmatched.splice(index, 1);
    patch(node, child);
    return node;
  });
  for (const { node } of unmatched) node.remove();
  children.forEach((child, index) => place(old, child, index));
}

function place(parent, child, index) {
  while (parent.childNodes[index] !== child) {
    const occupant = parent.childNodes[index] ?? null;
    // Moving a node drops its focus, its selection and a click in progress, so its siblings move instead.
    if (isInUse(child)) parent.append(occupant);
    else parent.insertBefore(child, occupant);
  }
}

function isInUse(node) {
  const elements = [document.activeElement, selectedElement(), ...controlsInUse()];
  return elements.some((element) => node.contains(element));
}

function controlsInUse() {
  return document.querySelectorAll(`${CONTROLS}:is(:hover, :focus-visible)`);
}

// The innermost element that contains all the selected text, or null.
function selectedElement() {
  const selection = getSelection();
  if (selection.isCollapsed) return null;
  const node = selection.getRangeAt(0).commonAncestorContainer;
  return node.nodeType === Node.ELEMENT_NODE ? node : node.parentElement;
}

// Whether patching would move or remove a control that is in use, or change the selected text.
// Any change can do that, through a column's width or a wrapped line, so the browser lays out a patched copy.
export function wouldDisturb(root, fresh) {
  const isAiming = performance.now() - pointerMovedAt < AIMING_MS;
  const targets = [...root.querySelectorAll(isAiming ? CONTROLS : `${CONTROLS}:hover`)].filter(hasPosition);
  const focused = root.querySelector(`${CONTROLS}:focus-visible`);
  const selected = selectedElement();
  if (!targets.length && !focused && !selected) return false;

  const trial = root.cloneNode(true);
  const copies = pairElements(root, trial);
  patch(trial, fresh);
  root.after(trial);

  function changes(element, measure) {
    const copy = copies.get(element);
    if (!copy) return false;
    return !copy.isConnected || measure(copy, trial) !== measure(element, root);
  }

  const movesTarget = targets.some((target) => changes(target, box));
  const movesFocus = changes(focused, top); // the keyboard needs no aim, so columns may change their widths
  const changesSelection = changes(selected, (element) => element.textContent);
  trial.remove();
  return movesTarget || movesFocus || changesSelection;
}

function pairElements(original, copy) {
  const copies = copy.querySelectorAll("*");
  const pairs = [...original.querySelectorAll("*")].map((element, index) => [element, copies[index]]);
  return new Map([[original, copy], ...pairs]);
}

// A hidden field reports the viewport's corner as its position, so it would seem to move in every copy.
function hasPosition(element) {
  return element.getClientRects().length > 0;
}

// Positions are relative to `root`, in whole pixels.
function top(element, root) {
  return Math.round(element.getBoundingClientRect().y - root.getBoundingClientRect().y);
}

function box(element, root) {
  const { x, width, height } = element.getBoundingClientRect();
  const left = x - root.getBoundingClientRect().x;
  return [left, top(element, root), width, height].map(Math.round).join();
}

// Keeps the browser from scrolling in response to the next changes, which would move every control.
export function holdScrollPosition() {
  const { style } = document.body;
  style.minHeight = `${Math.floor(scrollY) + document.documentElement.clientHeight}px`; // in case the page gets shorter
  style.overflowAnchor = controlsInUse().length ? "none" : "auto";
}
