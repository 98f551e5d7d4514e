// Reloads a page that was opened during an outage, once the server can render more of it. Only the response to a GET
// request may load this script, because a reload would send a form again.
(() => {
  const RETRY_INTERVAL_MS = 2000;
  const TIMEOUT_MS = 60000; // longer than the longest search
  const main = document.querySelector("main");
  const outage = document.querySelector("#outage");
  const isErrorPage = main.querySelector("#error") !== null;

  async function hasRecovered() {
    const options = { cache: "no-store", redirect: "manual", headers: { "X-Refresh": "1" } };
    const response = await fetch(location.href, { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (response.status >= 500) return false; // including a proxy's error page, which would not retry
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    return isErrorPage || !page.querySelector("#retry");
  }

  async function retry() {
    // While refresh.js reports the outage, a search need not be repeated to learn of it. A reload clears a selection.
    const isDue = !document.hidden && outage.hidden && !main.querySelector("input:checked");
    if (isDue && (await hasRecovered().catch(() => false))) location.reload();
    else setTimeout(retry, RETRY_INTERVAL_MS);
  }
  setTimeout(retry, RETRY_INTERVAL_MS);
})();
