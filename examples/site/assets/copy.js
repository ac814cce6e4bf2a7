// Adds a Copy button to each code block, if the browser allows clipboard access.
// This is a classic script. The other features are in the module app.js.

(() => {
  document.documentElement.dataset.copy = navigator.clipboard ? "on" : "off";
  if (!navigator.clipboard) {
    return;
  }
  for (const block of document.querySelectorAll("pre")) {
    const frame = document.createElement("div");
    frame.className = "copied";
    block.replaceWith(frame);

    const button = document.createElement("button");
    button.type = "button";
    button.className = "copy";
    button.textContent = "Copy";
    button.addEventListener("click", async () => {
      try {
        await navigator.clipboard.writeText(block.textContent);
        button.textContent = "Copied";
      } catch {
        button.textContent = "Not allowed";
      }
      setTimeout(() => { button.textContent = "Copy"; }, 2000);
    });
    frame.append(block, button);
  }
})();
