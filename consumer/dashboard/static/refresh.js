// Keeps an open page truthful. A live page is polled and patched in place, unless that would disturb the user. Any other
// page only asks for outages. While a request fails or changes are withheld, a message gives the age of the data.
import { holdScrollPosition, patch, wouldDisturb } from "./patch.js";

const POLL_INTERVAL_MS = 2000;
const TIMEOUT_MS = 10000; // longer than the server waits for PostgreSQL, whose error is more useful
const NOTICE_AFTER_MS = 5000; // so that the notice does not flash whenever the pointer crosses the page
const UNAVAILABLE = "Status unavailable";
const main = document.querySelector("main");
const outage = document.querySelector("#outage");
const withheld = document.querySelector("#withheld");
let title = document.title;
let updatedAt = Date.now();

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
  title = fresh.querySelector(".error[role=alert]") ? `${UNAVAILABLE} · outbox` : page.title;
  holdScrollPosition();
  const isChoosing = main.querySelector("input:checked, select:focus");
  if (isChoosing || wouldDisturb(main, fresh)) return withhold(fresh);
  patch(main, fresh);
  updatedAt = Date.now();
  withheld.hidden = true;
}

// The overview's headline and outages are never withheld.
async function withhold(fresh) {
  const headline = main.querySelector(".headline");
  if (headline) patch(headline, fresh.querySelector(".headline"));
  await checkOutages();
  withheld.querySelector(".age").textContent = describeAge();
  withheld.hidden = Date.now() - updatedAt < NOTICE_AFTER_MS;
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
  const age = seconds < 120 ? `${seconds} s` : `${Math.round(seconds / 60)} min`;
  return `The data on this page is ${age} old.`;
}

function showOutage(error) {
  const cause = outage.querySelector(".cause");
  const text = error.message.replace(/[.?]?$/, ".");
  outage.hidden = false;
  withheld.hidden = true;
  if (cause.textContent !== text) cause.textContent = text; // a screen reader announces each change
  outage.querySelector(".age").textContent = describeAge();
  document.body.classList.add("stale");
  document.title = `${UNAVAILABLE} · outbox`;
  const headline = main.querySelector(".headline");
  if (headline) Object.assign(headline, { textContent: UNAVAILABLE, className: "headline error" });
}

function hideOutage() {
  holdScrollPosition();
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
