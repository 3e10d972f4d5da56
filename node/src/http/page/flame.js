// The flame graph. It is drawn only on request, because the node has to read its debug symbols for it.

import { get, load } from "./api.js";
import { element, empty, note, onSubmit, show } from "./dom.js";

const TIMEOUT_MS = 30_000;

let imageUrl;

export function startFlame() {
  onSubmit("flame-form", (_, button) => {
    show("flame", empty("Drawing the graph…", "This can take a few seconds."));
    load("flame", async () => describe(await get("/flame", { all: button.value }, TIMEOUT_MS)));
  });
}

function describe({ svg, title, warning, note: shortcoming, samples }) {
  if (!samples) return empty("Nothing to draw yet", warning);
  URL.revokeObjectURL(imageUrl);
  imageUrl = URL.createObjectURL(new Blob([svg], { type: "image/svg+xml" }));
  const image = Object.assign(element("img"), { src: imageUrl, alt: `${title}. ${warning ?? ""}` });
  const download = Object.assign(element("a", "", "Download the graph"), {
    href: imageUrl,
    download: "flame.svg",
  });
  return [
    element("div", "scrolling", image),
    note(download, " and open it to see the full name and the time of each function."),
    shortcoming && note(`Note: ${shortcoming}`),
  ];
}
