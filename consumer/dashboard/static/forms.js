// The browser's part of the rule in actions.py.
(() => {
  // A double click sends a form only once. The server would ignore the repetition, but its answer would replace that to
  // the first request. A later click is deliberate, as after an aborted request.
  const REPEAT_MS = 2000;
  const sentAt = new WeakMap();
  document.addEventListener("submit", (event) => {
    const form = event.target;
    if (form.getAttribute("method") !== "post") return;
    if (event.timeStamp - sentAt.get(form) < REPEAT_MS) event.preventDefault();
    else sentAt.set(form, event.timeStamp);
  });

  const dismissals = document.querySelectorAll(".messages button");
  for (const button of dismissals) {
    button.hidden = false;
    button.addEventListener("click", () => button.parentElement.remove());
  }

  // An action returns to the same position on its page, so that the same rows are in view.
  const page = `${location.pathname}?${new URLSearchParams(location.search)}`;
  window.addEventListener("pagehide", () => sessionStorage.setItem(page, scrollY));
  if (dismissals.length) scrollTo(0, Number(sessionStorage.getItem(page)));
})();
