// Reloads the page every five seconds, unless the user has selected text. If the service doesn't respond, the page says so.
"use strict";
setInterval(async () => {
  const isUp = await fetch("/", { cache: "no-store", signal: AbortSignal.timeout(4000) }).then((reply) => reply.ok, () => false);
  document.getElementById("stale").hidden = isUp;
  document.getElementById("verdict").hidden = !isUp;
  if (isUp && getSelection().isCollapsed) location.reload();
}, 5000);
