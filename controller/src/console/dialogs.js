// Questions before something is changed. A dialog keeps the focus, and Escape closes it.

function openDialog(kind, title, ...children) {
  // It gets the focus unless a field does, so that a screen reader begins with it.
  const heading = h("h2", { id: newId(), tabindex: -1, autofocus: true }, title);
  const dialog = h(
    "dialog",
    { class: kind, "aria-labelledby": heading.id, onclose: () => dialog.remove() },
    heading,
    ...children,
  );
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/** A field of a form. */
const field = (label, input, hint) => h("label", {}, h("span", {}, label), input, hint && h("small", {}, hint));

/**
 * Asks, and then does it. `does(form, waits)` resolves to what has happened, in words, or to elements that are shown instead of
 * the question.
 */
function ask({ title, text, fields = [], verb, isHarmful = false, does }) {
  const problem = h("p", { class: "problem", role: "alert" });
  const cancel = h("button", { type: "button", onclick: () => dialog.close() }, "Cancel");
  const submit = h("button", { type: "submit", class: isHarmful ? "harmful" : "main" }, verb);
  const form = h(
    "form",
    { method: "dialog" },
    text && h("p", {}, text),
    fields,
    problem,
    h("div", { class: "buttons" }, cancel, submit),
  );
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    submit.disabled = true;
    setText(problem, "");
    try {
      const done = await does(new FormData(form), (why) => setText(problem, `Not done yet: ${why}. Trying again…`));
      wake();
      if (typeof done === "string") {
        dialog.close();
        say(done);
      } else {
        form.replaceChildren(
          ...done,
          h(
            "div",
            { class: "buttons" },
            h("button", { type: "button", class: "main", autofocus: true, onclick: () => dialog.close() }, "Close"),
          ),
        );
        form.querySelector("a, button").focus();
      }
    } catch (error) {
      setText(problem, error.message);
      submit.disabled = false;
    }
  });
  const dialog = openDialog("question", title, form);
  // What can't be taken back is not one accidental Enter away.
  if (isHarmful) cancel.focus();
  else (form.querySelector("input, textarea") ?? submit).focus();
  return dialog;
}

const backendPath = (id, action) => `/ctrl/b/${encodeURIComponent(id)}/${action}`;

const askToEnd = (backend) =>
  ask({
    title: `Terminate ${backend.id}?`,
    text: `It is asked to terminate and may take its grace period to finish. Then its key ${keyLabel(backend.key.namespace, backend.key.name)} is free.`,
    verb: "Terminate backend",
    isHarmful: true,
    does: async (_, waits) => {
      await act(backendPath(backend.id, "soft-terminate"), undefined, { waits });
      return `${backend.id} was asked to terminate`;
    },
  });

const askToKill = (backend) =>
  ask({
    title: `Kill ${backend.id}?`,
    text: "It is killed immediately, without a grace period. Unsaved data is lost.",
    verb: "Kill backend",
    isHarmful: true,
    does: async (_, waits) => {
      await act(backendPath(backend.id, "hard-terminate"), undefined, { waits });
      return `${backend.id} is being killed`;
    },
  });

/** Stops the program that holds a lock. The token keeps the stop from reaching a later holder. */
function askToStop({ namespace, name, token, holder }) {
  const label = keyLabel(namespace, name);
  return ask({
    title: `Stop the holder of ${label}?`,
    text: `${clean(holder)} is told to end its work at its next renewal. The key is free once it is released or has expired, and a standby then takes over.`,
    verb: "Stop holder",
    isHarmful: true,
    does: async (_, waits) => {
      try {
        await act("/ctrl/key/stop", { namespace, name, token }, { waits });
        return `${clean(holder)} no longer holds ${label}`;
      } catch (error) {
        // `KeyHeld` means that the stop is in force, and that the holder has not ended yet.
        if (error.code !== "KeyHeld") throw error;
        return `${clean(holder)} was told to stop`;
      }
    },
  });
}

function askForRenewal(key, isAllowed) {
  const label = keyLabel(key.namespace, key.name);
  const prevented = key.holder
    ? "Its holder loses the lock when the current lease runs out. A standby or any other program can then take it."
    : "Its backend is terminated when the current lease runs out, and a connect can then start another. If the key is kept or has key URLs, these do not start it until you allow renewal under Kept keys.";
  return ask({
    title: isAllowed ? `Let ${label} be renewed?` : `Prevent the renewal of ${label}?`,
    text: isAllowed
      ? "Its holder keeps the key for as long as it renews it. If it is kept or has key URLs, it can start again."
      : prevented,
    verb: isAllowed ? "Allow renewal" : "Prevent renewal",
    isHarmful: !isAllowed,
    does: async (_, waits) => {
      const body = { name: key.name, namespace: key.namespace };
      await act(`/ctrl/key/${isAllowed ? "allow" : "prevent"}-renewal`, body, { waits });
      return `${label} ${isAllowed ? "can be renewed again" : "will no longer be renewed"}`;
    },
  });
}

const dronePath = (drone) => `/ctrl/c/${encodeURIComponent(drone.cluster)}/d/${encodeURIComponent(drone.name)}/drain`;

const askToDrain = (drone) =>
  ask({
    title: `Drain ${drone.name}?`,
    text: `It accepts no new backends. ${drone.backend_count ? `Its ${count(drone.backend_count, "backend")} will keep running, unless you set a deadline.` : "It has none now."}`,
    fields: [
      field(
        "Terminate the remaining backends after",
        h("input", { name: "deadline", autocomplete: "off", spellcheck: "false" }),
        "For example 90s or 1h30m; a bare number is minutes. Leave empty to let them run until they exit. Kept keys move to other drones once they are terminated.",
      ),
    ],
    verb: "Drain drone",
    isHarmful: true,
    does: async (form, waits) => {
      const deadline = form.get("deadline").trim();
      const { remaining } = await act(dronePath(drone), deadline ? { deadline_ms: parseDuration(deadline) } : {}, { waits });
      return `${drone.name} accepts no new backends; ${number(remaining ?? 0)} remain`;
    },
  });

const askToUndrain = (drone) =>
  ask({
    title: `Let ${drone.name} accept backends again?`,
    verb: "Accept backends again",
    does: async (_, waits) => {
      await act(dronePath(drone), { undo: true }, { waits });
      return `${drone.name} accepts backends again`;
    },
  });

/** Connects to a key, as a service does for its users, and starts a backend if the key is free. */
function askToConnect({ namespace = "", name = "", template = access.templates?.[0] ?? "" } = {}) {
  const input = (name, value, more) => h("input", { name, value, autocomplete: "off", spellcheck: "false", ...more });
  const command = h("textarea", { name: "command", rows: 4, spellcheck: "false", placeholder: "python3\n-m\nhttp.server\n…" });
  const executable = [
    field("Command to start", command, "One argument per line. It must listen on $PORT. Leave empty to connect only if the key is held."),
    h("div", { class: "two" }, field("Or a container image", input("image", "")), field("Drone pool", input("pool", ""))),
  ];
  return ask({
    title: "Connect to a key",
    text: "If no one holds the key, a backend is started for it.",
    fields: [
      h(
        "div",
        { class: "two" },
        field("Namespace", input("namespace", access.namespace ?? namespace, { readonly: access.namespace !== undefined })),
        field("Key", input("name", name, { required: true })),
      ),
      ...(access.templates ? [] : executable),
      field(access.templates ? "Template" : "Or a template", input("template", template), access.templates?.join(", ")),
    ],
    verb: "Connect",
    does: async (form, waits) => {
      const [lines, image] = [command.value.split("\n").filter(Boolean), form.get("image")?.trim()];
      const request = { key: { namespace: form.get("namespace"), name: form.get("name") } };
      request.template = form.get("template").trim() || undefined;
      if (image || lines.length)
        request.spawn_config = { pool: form.get("pool"), executable: image ? { image } : { command: lines } };
      const done = await act("/ctrl/connect", request, { waits });
      return [
        h(
          "p",
          {},
          done.spawned ? "A backend was started: " : "The key is held by ",
          h(
            "a",
            { href: backendLink(done.backend_id), onclick: (event) => event.target.closest("dialog").close() },
            done.backend_id,
          ),
          done.drone ? ` on ${clean(done.drone)}.` : ".",
        ),
        /^https?:\/\//.test(done.url) &&
          h("p", {}, h("a", { href: done.url, target: "_blank", rel: "noopener noreferrer" }, "Open it through the proxy")),
      ].filter(Boolean);
    },
  });
}

/** Asks for an access token. */
function signInForm(message) {
  const secret = h("input", { type: "password", name: "secret", autocomplete: "off", required: true });
  return h(
    "form",
    {
      class: "sign-in",
      onsubmit: (event) => {
        event.preventDefault();
        const given = secret.value.trim();
        // A browser refuses to send such a header, which would look like a controller that does not respond.
        if (/[^ -~]/.test(given)) return signIn("an access token has only printable ASCII characters; copy it again");
        if (/^["'`]| /.test(given)) return signIn("enter only the access token, without quotes or other words");
        setToken(given);
        start();
      },
    },
    h("h1", {}, "Sign in"),
    field("Access token", secret, "This tab keeps it until it is closed."),
    h("p", { class: "problem", role: "alert" }, message),
    h("button", { type: "submit", class: "main" }, "Sign in"),
    h("p", { class: "hint" }, "An administrator can create tokens: ", h("code", {}, "holdfast tokens create alice --role read")),
  );
}
