// Live updates: updates the parts of the page that have changed. Without this script, pages have to be refreshed manually.
"use strict";
(() => {
  // A double click would send a form twice, and create two invitations, for example.
  let sentAt = -Infinity;
  addEventListener("submit", (event) => {
    if (event.timeStamp - sentAt < 1000) event.preventDefault();
    else sentAt = event.timeStamp;
  });
  if (document.body.dataset.page !== "live" || !window.EventSource) return;
  // The only Trusted Types policy. All HTML comes from our own /events, which escapes every value.
  const gate = window.trustedTypes
    ? window.trustedTypes.createPolicy("quartermaster", { createHTML: (markup) => markup })
    : { createHTML: (markup) => markup };
  const light = document.getElementById("live");
  const later = new Map();
  const loaded = Date.now();
  let heard = loaded;
  let source = null;

  // Nothing may move between the press of a button or finger and its click. A tap's click comes after its release.
  let heldUntil = 0;
  const release = () => {
    if (heldUntil === Infinity) heldUntil = Date.now() + 300;
  };
  addEventListener("pointerdown", () => (heldUntil = Infinity), true);
  for (const type of ["pointerup", "pointercancel", "contextmenu"]) addEventListener(type, release, true);
  // A release outside the page is not always reported.
  addEventListener("pointermove", (event) => event.buttons === 0 && release(), true);

  // Such a part is updated later.
  const isUsed = (place) => {
    const selection = getSelection();
    return Date.now() < heldUntil || (!selection.isCollapsed && selection.containsNode(place, true));
  };

  // A node is only reused for one with the same key, so a focused link or button never changes its target.
  const keyOf = (node) => {
    const names = ["id", "data-key", "href", "name", "value"];
    return JSON.stringify([node.nodeName, ...names.map((name) => node.getAttribute?.(name))]);
  };

  const updateNode = (node, wanted) => {
    if (node.nodeType !== Node.ELEMENT_NODE) {
      if (node.data !== wanted.data) node.data = wanted.data;
      return;
    }
    for (const name of new Set([...node.getAttributeNames(), ...wanted.getAttributeNames()])) {
      // The user decides what is expanded.
      if (name === "open") continue;
      const value = wanted.getAttribute(name);
      if (value === null) node.removeAttribute(name);
      else if (value !== node.getAttribute(name)) node.setAttribute(name, value);
    }
    updateChildren(node, wanted);
  };

  // Changes only what differs. The nodes that stay keep their focus and what was typed into them.
  const updateChildren = (parent, wanted) => {
    const unused = new Map();
    for (const node of parent.childNodes) {
      const key = keyOf(node);
      if (!unused.has(key)) unused.set(key, []);
      unused.get(key).push(node);
    }
    const children = [...wanted.childNodes].map((child) => {
      const node = unused.get(keyOf(child))?.shift();
      if (node) updateNode(node, child);
      return node ?? child;
    });
    for (const node of [...unused.values()].flat()) node.remove();
    children.forEach((node, at) => {
      if (parent.childNodes[at] !== node) parent.insertBefore(node, parent.childNodes[at] ?? null);
    });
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
    const focused = document.activeElement;
    const wanted = document.createElement("template");
    wanted.innerHTML = gate.createHTML(markup);
    updateChildren(place, wanted.content);
    // A row that has moved has lost the focus.
    if (focused?.isConnected && focused !== document.activeElement) focused.focus({ preventScroll: true });
  };

  const tell = () => {
    const silent = Math.round((Date.now() - heard) / 1000);
    const lost = silent > 15;
    light.hidden = false;
    light.classList.toggle("lost", lost);
    light.textContent = lost ? `no updates for ${silent} s` : "live";
    document.body.classList.toggle("stale", lost);
    for (const [id, markup] of [...later]) put(id, markup);
    // By now, the rest of the page shows what has become of an action.
    if (Date.now() - loaded > 60000) for (const one of document.querySelectorAll(".receipt")) isUsed(one) || one.remove();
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
    // The session has ended. Loading the page again removes its data, and shows the login form if one is needed.
    source.addEventListener("logout", () => {
      source.close();
      location.replace(document.getElementById("refresh")?.href ?? "/");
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
