// Keeps an open page truthful. A live page is polled and patched in place, which avoids flicker and preserves focus and
// open details. Any other page only asks for outages. While either request fails, a message gives the age of the data.
(() => {
  const POLL_INTERVAL_MS = 2000;
  const TIMEOUT_MS = 10000; // longer than the server waits for PostgreSQL, whose error is more useful
  const UNAVAILABLE = "Status unavailable";
  const main = document.querySelector("main");
  const outage = document.querySelector("#outage");
  let title = document.title;
  let updatedAt = Date.now();

  function patch(old, fresh) {
    if (old.nodeType !== fresh.nodeType || old.nodeName !== fresh.nodeName || old.id !== fresh.id) {
      old.replaceWith(fresh.cloneNode(true));
      return;
    }
    if (old.nodeType !== Node.ELEMENT_NODE) {
      if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
      return;
    }
    for (const { name, value } of [...fresh.attributes]) {
      if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    }
    for (const { name } of [...old.attributes]) {
      if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
    }
    const oldChildren = [...old.childNodes], freshChildren = [...fresh.childNodes];
    freshChildren.forEach((child, i) => (i < oldChildren.length ? patch(oldChildren[i], child) : old.append(child.cloneNode(true))));
    oldChildren.slice(freshChildren.length).forEach((child) => child.remove());
  }

  async function request(url) {
    const options = { cache: "no-store", redirect: "manual", headers: { "X-Refresh": "1" } };
    try {
      const response = await fetch(url, { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) });
      // Logged out. The login page may be on another site, which only a navigation can reach.
      if (response.type === "opaqueredirect" || [401, 403].includes(response.status)) location.reload();
      return { ok: response.ok, status: response.status, text: await response.text() };
    } catch {
      throw new Error("The dashboard is not responding");
    }
  }

  async function update() {
    const response = await request(main.dataset.live || location.href);
    const page = new DOMParser().parseFromString(response.text, "text/html");
    const fresh = page.querySelector("main");
    if (!response.ok || !fresh) throw new Error(page.querySelector("#error")?.textContent || unexpected(response));
    if (main.querySelector("input:checked, select:focus")) return checkOutages(); // a selection must not move to other rows
    patch(main, fresh);
    title = main.querySelector(".error[role=alert]") ? `${UNAVAILABLE} · outbox` : page.title;
    updatedAt = Date.now();
  }

  async function checkOutages() {
    const response = await request(outage.dataset.url);
    if (!response.ok) throw new Error(unexpected(response));
    const [error] = JSON.parse(response.text);
    if (error) throw new Error(error);
  }

  function unexpected(response) {
    return `The dashboard answered with HTTP status ${response.status}`;
  }

  function describeAge() {
    const seconds = Math.round((Date.now() - updatedAt) / 1000);
    return seconds < 120 ? `${seconds} s` : `${Math.round(seconds / 60)} min`;
  }

  function showOutage(error) {
    const cause = outage.querySelector(".cause");
    const text = error.message.replace(/[.?]?$/, ".");
    outage.hidden = false;
    if (cause.textContent !== text) cause.textContent = text; // a screen reader announces each change
    outage.querySelector(".age").textContent = `The data on this page is ${describeAge()} old.`;
    document.body.classList.add("stale");
    document.title = `${UNAVAILABLE} · outbox`;
    const headline = main.querySelector(".headline");
    if (headline) Object.assign(headline, { textContent: UNAVAILABLE, className: "headline error" });
  }

  function hideOutage() {
    outage.hidden = true;
    document.body.classList.remove("stale");
    document.title = title;
  }

  async function poll() {
    // The overview's title gives the status even while its tab is in the background.
    if (!document.hidden || main.querySelector(".headline")) {
      await (main.hasAttribute("data-live") ? update() : checkOutages()).then(hideOutage, showOutage);
    }
    setTimeout(poll, POLL_INTERVAL_MS);
  }
  setTimeout(poll, POLL_INTERVAL_MS);
})();
