// Live updates: replaces the parts of the page that have changed. Without this script, pages have to be refreshed manually.
"use strict";
(() => {
  // Remove the result of a change from the URL, so that a refresh doesn't show it again.
  if (/[?&](retried|done)=/.test(location.search)) history.replaceState(null, "", location.pathname);
  if (document.body.dataset.page !== "live" || !window.EventSource) return;
  // The only Trusted Types policy. All HTML comes from our own /events, which escapes every value.
  const gate = window.trustedTypes
    ? window.trustedTypes.createPolicy("quartermaster", { createHTML: (markup) => markup })
    : { createHTML: (markup) => markup };
  const light = document.getElementById("live");
  const later = new Map();
  let heard = Date.now();
  let source = null;

  // Don't replace a part while the user types, selects text or has a button focused there. It is updated later.
  const isUsed = (place) => {
    const selection = getSelection();
    if (!selection.isCollapsed && selection.containsNode(place, true)) return true;
    return place.contains(document.activeElement) && document.activeElement.matches("input, select, button");
  };

  const put = (id, markup) => {
    if (id === "title") {
      document.title = new DOMParser().parseFromString(gate.createHTML(markup), "text/html").body.textContent;
      return;
    }
    const place = document.getElementById(id);
    if (!place) return;
    if (isUsed(place)) {
      later.set(id, markup);
      return;
    }
    later.delete(id);
    const active = place.contains(document.activeElement) ? document.activeElement : null;
    const link = active && active.getAttribute("href");
    const fold = active && active.parentElement.dataset.key;
    const folds = new Map([...place.querySelectorAll("details[data-key]")].map((one) => [one.dataset.key, one.open]));
    place.innerHTML = gate.createHTML(markup);
    for (const details of place.querySelectorAll("details[data-key]")) {
      const key = details.dataset.key;
      if (folds.has(key)) details.open = folds.get(key);
      if (fold === key) details.querySelector("summary").focus();
    }
    if (link) [...place.querySelectorAll("a")].find((a) => a.getAttribute("href") === link)?.focus();
  };

  const tell = () => {
    const silent = Math.round((Date.now() - heard) / 1000);
    const lost = silent > 15;
    light.hidden = false;
    light.classList.toggle("lost", lost);
    light.textContent = lost ? `no news for ${silent} s` : "live";
    document.body.classList.toggle("stale", lost);
    for (const [id, markup] of [...later]) put(id, markup);
  };

  const connect = () => {
    if (source) source.close();
    source = new EventSource(`/events${light.dataset.events || location.pathname + location.search}`);
    const hear = () => {
      heard = Date.now();
      tell();
    };
    source.addEventListener("beat", hear);
    source.addEventListener("parts", (event) => {
      hear();
      for (const [id, markup] of Object.entries(JSON.parse(event.data))) put(id, markup);
    });
    source.addEventListener("error", () => {
      // The server refused the stream. Browsers only reconnect automatically after an interruption.
      if (source.readyState === EventSource.CLOSED) setTimeout(connect, 10000);
    });
  };

  // Hidden pages need no updates.
  document.addEventListener("visibilitychange", () => {
    if (document.hidden) {
      source.close();
    } else if (source.readyState === EventSource.CLOSED) {
      connect();
    }
  });
  setInterval(() => document.hidden || tell(), 1000);
  connect();
})();
