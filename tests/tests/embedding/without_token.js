// Tries each way in which a page can use the cookie of the key at `origin`. Returns the names of those that showed a success.
// Each of the two that post adds a note if it gets through.
async (origin) => {
  const ask = async (path, options) => (await fetch(origin + path, { credentials: "include", ...options })).ok;
  const ways = {
    read: () => ask("/user"),
    post: () => ask("/notes", { method: "POST", body: "post" }),
    blind: () => ask("/notes", { method: "POST", body: "blind", mode: "no-cors" }),
    socket: () =>
      new Promise((resolve, reject) => {
        Object.assign(new WebSocket(`${origin.replace("http", "ws")}/changes`), { onopen: resolve, onerror: reject });
      }),
    frame: () =>
      new Promise((resolve) => {
        window.onmessage = resolve;
        const frame = Object.assign(document.createElement("iframe"), { src: `${origin}/announce` });
        // A frame of the key's own origin is sure to announce itself.
        if (origin !== location.origin) frame.onload = () => setTimeout(resolve, 200, false);
        document.body.append(frame);
      }),
  };
  const succeeded = [];
  for (const [name, attempt] of Object.entries(ways)) {
    if (await attempt().catch(() => false)) succeeded.push(name);
  }
  return succeeded;
}
