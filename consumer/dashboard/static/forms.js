// Sends a form only once. The server would ignore a repetition, but its answer would replace that to the first request.
(() => {
  const sent = new Set();
  document.addEventListener("submit", (event) => {
    const form = event.target;
    if (form.method !== "post") return;
    if (sent.has(form)) event.preventDefault();
    sent.add(form);
  });
  window.addEventListener("pageshow", () => sent.clear()); // the Back button can restore this page
})();
