// The client for the HTTP API of "nodectl console": authentication, requests and polling.

// The session token is stored in sessionStorage, which is private to this tab and this origin, including the port.
const tokenStorageKey = "token";

// events emits "locked" when the server rejects this tab's credentials. The event's detail is the error.
export const events = new EventTarget();

// callAPI posts a request to the named endpoint and returns the decoded response. The error that it throws may have
// the properties hint (advice for the user) and pending (set if the requested change is waiting for approvals).
export async function callAPI(name, request = {}, secret = sessionStorage.getItem(tokenStorageKey)) {
  let response, result;
  try {
    response = await fetch(`/api/${name}`, {
      method: "POST",
      headers: { Authorization: `Bearer ${secret}`, "Content-Type": "application/json" },
      body: JSON.stringify(request),
      referrerPolicy: "same-origin", // with no-referrer some browsers hide the origin too
    });
    result = await response.json();
  } catch {
    throw Object.assign(new Error("nodectl console is not responding"), {
      hint: "if it has exited, run nodectl console again and open the new address; " +
        "before you repeat a change, check whether it took effect",
    });
  }
  if (response.ok) return result;
  const error = Object.assign(new Error(result.message), { hint: result.hint, pending: result.pending });
  if (response.status === 401) events.dispatchEvent(new CustomEvent("locked", { detail: error }));
  throw error;
}

// logIn exchanges the secret in the URL that "nodectl console" prints for a session token, and removes the secret
// from the address bar. It does nothing if the URL has no secret, as after a reload.
export async function logIn() {
  const secret = location.hash.match(/^#secret=(\w+)/)?.[1];
  if (!secret) return;
  history.replaceState(null, "", "/");
  sessionStorage.setItem(tokenStorageKey, (await callAPI("enter", {}, secret)).token);
}

export const updates = { paused: false };

// poll calls load periodically while enabled() is true, and passes the result to render or the error to onError.
// The timer skips its turn while updates are paused or the tab is hidden.
// The returned function refreshes immediately, and discards the result of any load that is still in flight.
export function poll({ intervalMs, enabled, load, render, onError }) {
  let latest = 0; // the generation of the most recent refresh
  let timer;
  async function refresh() {
    const generation = ++latest;
    clearTimeout(timer);
    try {
      if (enabled()) {
        const result = await load();
        if (generation === latest && enabled()) render(result);
      }
    } catch (error) {
      if (generation === latest && enabled()) onError(error);
    }
    if (generation === latest) schedule();
  }
  function schedule() {
    timer = setTimeout(() => (updates.paused || document.hidden ? schedule() : refresh()), intervalMs);
  }
  schedule();
  return refresh;
}
