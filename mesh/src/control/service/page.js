// Updates the page's content every five seconds, unless the user is selecting text. If the service doesn't respond, the
// page says so. The page is not reloaded, because that would drop the focus and a click in progress.
"use strict";
// The only Trusted Types policy. The HTML is our own page, which escapes every value.
const rules = { createHTML: (markup) => markup };
const gate = window.trustedTypes ? window.trustedTypes.createPolicy("quartermaster", rules) : rules;

setInterval(async () => {
  const markup = await fetch(location.href, { cache: "no-store", signal: AbortSignal.timeout(4000) })
    .then((reply) => (reply.ok ? reply.text() : null))
    .catch(() => null);
  const isUp = markup !== null;
  document.getElementById("stale").hidden = isUp;
  document.getElementById("verdict").hidden = !isUp;

  const main = document.getElementById("main");
  if (!isUp || !getSelection().isCollapsed || main.matches(":active")) return;
  const page = new DOMParser().parseFromString(gate.createHTML(markup), "text/html");
  main.replaceChildren(...page.getElementById("main").childNodes);
  document.title = page.title;
}, 5000);
