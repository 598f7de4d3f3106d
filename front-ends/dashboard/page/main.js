// Asks `pando dashboard` for its readings, and puts them into the panels.
// Invariant: each panel shows the age of its reading, also while this page gets no answer.

import * as panels from "./panels.js";
import { createPlots } from "./plots.js";
import { SpaceMap } from "./space.js";
import { element, replaceIfChanged, showAge, withCode } from "./text.js";

const STATE_PAUSE_MS = 400;
const HISTORY_PAUSE_MS = 5000;
const REQUEST_MS_MAX = 10000;

// Each panel: its topic, the age at which that is outdated, and its parts.
const PANELS = {
  health: ["status", 8, { content: panels.health }],
  waits: ["mounts", 8, { content: panels.waits, details: panels.slowestMounts }],
  load: ["load", 9, { content: panels.load, details: panels.loadTables }],
  quotas: ["quotas", 25, { content: panels.quotas }],
  safety: ["status", 8, { content: panels.safety }],
};

let state = null;
let receivedAt = 0;

/** @param {string} path */
async function request(path) {
  const options = { headers: { Authorization: `Bearer ${encodeURIComponent(location.hash.slice(1))}` }, signal: AbortSignal.timeout(REQUEST_MS_MAX) };
  const response = await fetch(path, options).catch(() => {
    throw new Error("`pando dashboard` does not answer; start it again, and open the address that it prints");
  });
  if (!response.ok) throw new Error((await response.text()).trim());
  return response.json();
}

function draw() {
  map.showAge();
  if (!state) return;
  const readings = Object.fromEntries(["status", "mounts", "load", "quotas"].map((topic) => [topic, state[topic].data]));
  const ageOf = (topic) => state[topic].age_seconds === null ? null : state[topic].age_seconds + (performance.now() - receivedAt) / 1000;
  // A panel keeps its own last figures, but takes no outdated ones from another.
  const present = Object.fromEntries(Object.entries(readings).filter(([topic]) => !state[topic].error));
  for (const [id, [topic, ageMax, parts]] of Object.entries(PANELS)) {
    const panel = document.getElementById(id);
    let { error } = state[topic];
    try {
      for (const [part, content] of Object.entries(parts)) {
        replaceIfChanged(panel.querySelector(`.${part}`), readings[topic] ? content({ [topic]: readings[topic] }, present) : []);
      }
    } catch (failure) {
      error = `this panel cannot be drawn: ${failure.message}`;
    }
    // Without an answer, the last verdict must not stand.
    if (id === "health" && error) {
      replaceIfChanged(panel.querySelector(".content"), [element("p.verdict.bad", "No node reports on the cluster.")]);
    }
    showAge(panel, ageOf(topic), error, id !== "health" && Boolean(error) || ageOf(topic) > ageMax && !error);
  }
  const changes = document.getElementById("changes");
  replaceIfChanged(changes.querySelector(".content"), panels.changes(state));
  showAge(changes, ageOf("status"), null, false);
  if (readings.status) replaceIfChanged(document.getElementById("identity"), [panels.identity(readings.status)]);
  const problems = readings.status ? panels.problems(readings.status, present).length : 0;
  const health = state.status.error ? "no answer" : readings.status?.health === "unavailable" ? "unavailable" : problems > 0 && "problems";
  document.title = health ? `Pando: ${health}` : "Pando";
}

async function followState() {
  const connection = document.getElementById("connection");
  try {
    state = await request("api/state");
    receivedAt = performance.now();
    connection.hidden = true;
  } catch (error) {
    replaceIfChanged(connection, withCode(error.message));
    connection.hidden = false;
  }
  setTimeout(followState, STATE_PAUSE_MS);
  draw();
}

async function followHistory() {
  const history = await request("api/history").catch(() => null);
  setTimeout(followHistory, HISTORY_PAUSE_MS);
  if (history) showHistory(history);
  if (state?.status.data?.health === "ok" && !state.status.error) map.retryIfFailed();
}

const map = new SpaceMap(request);
const showHistory = createPlots();
// A new start of `pando dashboard` has another token.
addEventListener("hashchange", () => location.reload());
followState();
followHistory();
map.open([]);
