// Tries each way in which a page can use the controller at `base`. Returns the names of those that showed the page a success.
async (base, cluster, backend) => {
  const connect = (name) => JSON.stringify({ key: { name }, spawn_config: { executable: { command: ["sleep", "60"] } } });
  const ask = async (path, options) => (await fetch(base + path, options)).ok;
  const post = (path, body) => ask(path, { method: "POST", mode: "no-cors", body });
  const add = (tag, properties, parent = document.body) =>
    parent.appendChild(Object.assign(document.createElement(tag), properties));
  const loaded = (element) => new Promise((resolve) => (element.onload = element.onerror = () => resolve(false)));
  const open = (path) =>
    new Promise((resolve, reject) => {
      Object.assign(new WebSocket(base.replace("http", "ws") + path), { onopen: resolve, onerror: reject });
    });
  const ways = {
    pub: () => ask("/pub/health"),
    read: () => ask("/ctrl/keys"),
    json: () => ask("/ctrl/connect", { method: "POST", headers: { "content-type": "application/json" }, body: connect("json") }),
    text: () => post("/ctrl/connect", connect("text")),
    untyped: () => post("/ctrl/connect", new Blob([connect("untyped")])),
    form: () => {
      const frame = add("iframe", { name: base });
      const form = add("form", { action: `${base}/ctrl/connect`, method: "POST", enctype: "text/plain", target: base });
      // A form sends NAME=VALUE, which is JSON here.
      const [name, value] = connect("a=form").split("=");
      add("input", { name, value }, form);
      form.submit();
      return loaded(frame);
    },
    image: () => loaded(add("img", { src: `${base}/ctrl/snapshot` })),
    terminate: () => post(`/ctrl/b/${backend}/hard-terminate`),
    drone: () => open(`/ctrl/c/${cluster}/drone-socket`),
    proxy: () => open(`/ctrl/c/${cluster}/proxy-socket`),
    dns: () => open("/ctrl/dns-socket"),
  };
  const succeeded = [];
  for (const [name, attempt] of Object.entries(ways)) {
    if (await attempt().catch(() => false)) succeeded.push(name);
  }
  return succeeded;
}
