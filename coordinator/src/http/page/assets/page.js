// Keeps the page current. It fetches the page again and changes only the nodes that differ, so that the reader's
// selection, focus and scroll position stay. The page also works without this script.

const INTERVAL_MS = 2000;
/** The age at which data is marked as stale. One lost request does not reach it. */
const STALE_MS = 6000;

const content = /** @type {HTMLElement} */ (document.getElementById("content"));
const offline = /** @type {HTMLElement} */ (document.getElementById("offline"));
const live = /** @type {HTMLElement} */ (document.getElementById("live"));

let updatedAt = Date.now();
let paused = false;
let failed = false;
let fetching = false;

/**
 * Nodes with the same key show the same thing.
 * @param {Node} node
 * @returns {string}
 */
function keyOf(node) {
  return node instanceof Element ? `${node.nodeName} ${node.id} ${node.getAttribute("data-key")}` : node.nodeName;
}

/**
 * Makes `old` equal to `fresh`. A section with selected text is left as it is.
 * @param {Node} old
 * @param {Node} fresh
 */
function patch(old, fresh) {
  if (!(old instanceof Element && fresh instanceof Element)) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return;
  }
  const selection = document.getSelection();
  if (old.matches("section, #origin") && selection?.type === "Range" && selection.containsNode(old, true)) {
    old.classList.add("held");
    return;
  }
  if (old.isEqualNode(fresh) || old.matches(".copied")) return;
  for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);

  const unused = [...old.childNodes];
  const children = [...fresh.childNodes].map((child) => {
    const key = keyOf(child);
    const at = unused.findIndex((node) => keyOf(node) === key);
    if (at < 0) return child;
    const [kept] = unused.splice(at, 1);
    patch(kept, child);
    return kept;
  });
  for (const node of unused) node.remove();
  children.forEach((child, at) => {
    if (old.childNodes[at] !== child) old.insertBefore(child, old.childNodes[at] ?? null);
  });
}

/** @param {Document} page */
function show(page) {
  const fresh = page.getElementById("content");
  if (!fresh) throw new Error("the answer is not a status page");
  if (fresh.dataset.version !== content.dataset.version) return location.reload();
  const focused = document.activeElement;
  const section = focused?.closest("section");
  patch(content, fresh);
  // A row that moves or disappears loses the focus.
  const target = focused?.isConnected ? focused : section;
  if (target instanceof HTMLElement && target !== document.activeElement) target.focus({ preventScroll: true });
  document.title = page.title;
}

/** Shows whether the data is current. */
function showAge() {
  const age = Date.now() - updatedAt;
  const isUpdated = content.dataset.source !== undefined;
  const stale = isUpdated && !paused && age > STALE_MS;
  const ageText = age < 120_000 ? `${Math.floor(age / 1000)} s` : `${Math.floor(age / 60_000)} min`;
  const quorum = document.getElementById("no-quorum") ? "No quorum" : "Live";
  const label = paused ? `Paused for ${ageText}` : stale ? `Stale for ${ageText}` : quorum;
  if (live.textContent !== label) live.textContent = label;
  live.className = paused ? "plain" : label === "Live" ? "ok" : "error";
  live.hidden = !isUpdated;
  offline.hidden = !(stale && failed);
  document.body.classList.toggle("stale", stale && failed);
}

async function update() {
  showAge();
  const source = content.dataset.source;
  if (source === undefined || paused || fetching || document.hidden) return;
  fetching = true;
  const timeout = new AbortController();
  const timer = setTimeout(() => timeout.abort(), STALE_MS);
  try {
    const response = await fetch(source, { signal: timeout.signal });
    show(new DOMParser().parseFromString(await response.text(), "text/html"));
    updatedAt = Date.now();
    failed = false;
  } catch {
    failed = true;
  }
  clearTimeout(timer);
  fetching = false;
  showAge();
}

/** @param {Element} button */
async function copy(button) {
  const code = /** @type {Element} */ (button.previousElementSibling);
  try {
    await navigator.clipboard.writeText(code.textContent ?? "");
  } catch {
    // The browser denies access to the clipboard, so the reader must press the keys.
    document.getSelection()?.selectAllChildren(code);
    return;
  }
  button.classList.add("copied");
  button.textContent = "Copied";
  setTimeout(() => {
    button.classList.remove("copied");
    button.textContent = "Copy";
  }, INTERVAL_MS);
}

content.addEventListener("click", ({ target }) => {
  if (target instanceof Element && target.matches(".copy")) copy(target);
});
live.addEventListener("click", () => {
  paused = !paused;
  update();
});
document.addEventListener("visibilitychange", update);
document.body.classList.add("scripted");
setInterval(update, INTERVAL_MS);
showAge();
