// Requests to nodectl console, and what repeats them.

// The token is in sessionStorage, which belongs to this tab and this port.
const stored = "token";

// events has "locked", with the error as its detail: this tab has no access any more.
export const events = new EventTarget();

export async function ask(name, request = {}, secret = sessionStorage.getItem(stored)) {
  let response, answer;
  try {
    response = await fetch(`/api/${name}`, {
      method: "POST",
      headers: { Authorization: `Bearer ${secret}`, "Content-Type": "application/json" },
      body: JSON.stringify(request),
      referrerPolicy: "same-origin", // with no-referrer some browsers hide the origin too
    });
    answer = await response.json();
  } catch {
    throw Object.assign(new Error("nodectl console does not answer"), {
      hint: "if it has ended, start it again and open its new address; look at what became of a change before repeating it",
    });
  }
  if (response.ok) return answer;
  const error = Object.assign(new Error(answer.message), { hint: answer.hint, pending: answer.pending });
  if (response.status === 401) events.dispatchEvent(new CustomEvent("locked", { detail: error }));
  throw error;
}

// enter exchanges the secret in the address for a token, and takes it out of the address.
export async function enter() {
  const secret = location.hash.match(/^#secret=(\w+)/)?.[1];
  if (!secret) return;
  history.replaceState(null, "", "/");
  sessionStorage.setItem(stored, (await ask("enter", {}, secret)).token);
}

export const updates = { paused: false };

// watch repeats a look while wanted() is true, and draws its answer or its error. The function that
// it returns looks at once. The answer to an earlier look is then dropped.
export function watch({ every, wanted, look, draw, fail }) {
  let latest = 0;
  let timer;
  async function now() {
    const mine = ++latest;
    clearTimeout(timer);
    try {
      if (wanted()) {
        const answer = await look();
        if (mine === latest && wanted()) draw(answer);
      }
    } catch (error) {
      if (mine === latest && wanted()) fail(error);
    }
    if (mine === latest) later();
  }
  function later() {
    timer = setTimeout(() => (updates.paused || document.hidden ? later() : now()), every);
  }
  later();
  return now;
}
