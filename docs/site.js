// Follows the pointers that tools/copy-docs writes for docs/redirects.txt.
function followPointer() {
  const anchor = document.getElementById(decodeURIComponent(location.hash.slice(1)));
  const hasPageMoved = document.querySelector("h1#moved") !== null;

  let pointer = null;
  if (anchor?.classList.contains("moved")) {
    pointer = anchor.closest("li");
  } else if (hasPageMoved) {
    pointer = document.querySelector("h1#moved + ul > li");
  }

  if (pointer) {
    location.replace(pointer.querySelector("a[href]").href);
  }
}

followPointer();
addEventListener("hashchange", followPointer);
