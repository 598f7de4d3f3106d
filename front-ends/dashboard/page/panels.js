// The content of each panel, as a function of its readings.

import { bytes, clock, count, duration, element, number, userName, withCode } from "./text.js";

/** Each kind of wait: its key, its name in a sentence, and what helps. */
export const WAITS = [
  ["metadata", "the metadata servers", "See who causes the load."],
  ["store", "the object store", "A local cache helps readers, and staging helps writers."],
  ["memory", "free buffers", "The store is slower than the writers, or the machine is short of memory."],
  ["limits", "a limit on bytes", "`pando qos list` shows the limits."],
  ["cache", "a cache", "A local disk or the network of a cache group is slow."],
];
// A mount that waits for less than this part of its time does not slow a job noticeably.
const NOTABLE_WAIT = 0.1;
// As `pando status` has it.
const CERTIFICATE_WARNING_SECONDS = 30 * 86400;
// A quota that is used up to this part refuses the next large write.
const FULL_SHARE = 0.98;
// Fewer operations a second are no load, and may be the dashboard's own.
const NOTABLE_OPERATIONS = 5;
// The first feature level with a backup.
const BACKUP_LEVEL = 3;
const ROWS_MAX = 5;
const SHARDS_DRAWN_MAX = 400;
const REPLICA_CODES = /^(no-majority|replica|node-healing|shard-unreadable)/;
const STORE_CODES = /^(segments-damaged|store)/;

const total = (waits) => Object.values(waits).reduce((sum, wait) => sum + wait, 0);
const verdict = (tone, text) => element(`p.verdict.${tone}`, text);

/** @param {[string, string][]} pairs value and label */
function figures(pairs) {
  return element("dl.figures", pairs.map(([value, label]) => element("div", element("dt", label), element("dd", value))));
}

/** A heading that begins with `#` is that of numbers. @param {string[]} headings @param {any[][]} rows */
function table(headings, rows) {
  if (rows.length === 0) return null;
  const cell = (tag, index, content) => element(headings[index].startsWith("#") ? `${tag}.number` : tag, content);
  const head = element("tr", headings.map((heading, index) => cell("th", index, heading.replace("#", ""))));
  const body = rows.map((row) => element("tr", row.map((content, index) => cell("td", index, content))));
  return element("table", element("thead", head), element("tbody", body));
}

/** @param {[string, number][]} parts class, and share of the whole width */
function bar(parts) {
  const part = ([name, share]) => {
    const node = element(`span.${name}`);
    node.style.width = `${(100 * Math.min(share, 1)).toFixed(1)}%`;
    return node;
  };
  return element("div.bar", parts.filter(([, share]) => share > 0).map(part));
}

/** Its host, if that is known, and its tenant. Also its session, if one of the others has the same host. */
function clientOf({ host, tenant, session }, others) {
  const hasTwin = host && others.some((other) => other.host === host && other.session !== session);
  const label = session === null ? "without a session" : `session ${session}`;
  const shown = host ? userName(host) : element("bdi", label);
  shown.title = label;
  return [shown, element("small", [tenant, hasTwin && label].filter(Boolean).join(" · "))];
}

export function identity(status) {
  return `cluster ${status.cluster.slice(0, 8)} · version ${status.version ?? "?"} · ${status.object_store}`;
}

/** Those of `pando status`, and those that only other panels know. Each is a label and a sentence. */
export function problems(status, { mounts, quotas }) {
  const { without_store: withoutStore, io_errors: errors } = mounts?.sum ?? {};
  const isFull = (kind) => kind.hard !== null && kind.used >= FULL_SHARE * kind.hard;
  const full = (quotas?.fullest ?? []).filter((quota) => isFull(quota[quota.fullest]));
  const down = status.nodes.filter((node) => !node.up).length;
  return [
    ...status.problems.map((text, index) => [status.problem_codes[index], text]),
    // A tenant is not told the cluster's problems.
    down > 0 && status.problems.length === 0 && ["nodes", `${count(down, "node")} without an answer; tell an administrator`],
    withoutStore > 0 && ["store", `the object store fails or hangs for ${count(withoutStore, "mount")}; check the store, and the logs of the mounts below`],
    errors > 0 && ["EIO", `${count(errors, "call")} failed in the last minute; see the logs of the mounts below, and \`pando fsck --store\``],
    full.length > 0 && ["quotas", `${count(full.length, "quota")} used up; delete files, or raise the limit with \`pando quota set\` (for a Kubernetes claim: its size)`],
  ].filter(Boolean);
}

export function health({ status }, all) {
  const found = problems(status, all);
  let headline = verdict("good", "Yes. All is well.");
  if (status.health === "unavailable") headline = verdict("bad", "No. The cluster is unavailable.");
  else if (all.mounts?.sum.without_store > 0) headline = verdict("bad", "No. The object store fails.");
  else if (found.length > 0) headline = verdict("warning", `It works, but has ${count(found.length, "problem")}.`);
  const problem = ([label, text]) => element("li", element("span.chip", label), element("span", withCode(text)));
  const up = status.nodes.filter((node) => node.up).length;
  const led = status.shard_leaders.filter((shard) => shard.leader !== null).length;
  const known = (value, format) => (value === null ? "?" : format(value));
  const summary = figures([
    [`${up} of ${status.nodes.length}`, "nodes answer"],
    [`${led} of ${status.shards}`, "shards have a leader"],
    [known(status.sessions, number), "clients"],
    [known(status.bytes, bytes), "in files"],
    [known(status.inodes, number), "inodes"],
  ]);
  return [
    element("div.headline", headline, summary),
    found.length > 0 && element("ul.problems", found.map(problem)),
    status.problems.length > 0 && element("p.note", "The manual's page “Alerts and problems” has a heading for each code."),
    element("div.zones", zones(status.nodes), shards(status.shard_leaders)),
  ];
}

function zones(nodes) {
  const chip = (node) => {
    const [tone, state] = !node.up ? ["bad", "down"] : node.draining ? ["warning", "draining"] : ["good", `leads ${count(node.leads, "shard")}`];
    const shown = element(`span.node.${tone}`, `node ${node.id}`, element("small", state));
    shown.title = `${node.address}, version ${node.version ?? "unknown"}`;
    return shown;
  };
  const names = [...new Set(nodes.map((node) => node.zone))].sort();
  const label = (name) => element("h3", name ? ["zone ", userName(name)] : names.length > 1 ? "no zone" : "nodes");
  return names.map((name) => element("div", label(name), nodes.filter((node) => node.zone === name).map(chip)));
}

function shards(all) {
  const square = (shard) => {
    const shown = element(`span.shard.${shard.leader === null ? "bad" : "good"}`);
    shown.title = `shard ${shard.id}: ${shard.leader === null ? "no leader" : `led by node ${shard.leader}`}`;
    return shown;
  };
  const failed = all.filter((shard) => shard.leader === null).map((shard) => shard.id);
  const named = failed.slice(0, ROWS_MAX).join(", ") + (failed.length > ROWS_MAX ? " and more" : "");
  const heading = element("h3", failed.length > 0 ? `shards; no leader for ${named}` : "shards");
  return element("div", heading, all.slice(0, SHARDS_DRAWN_MAX).map(square));
}

export function waits({ mounts }) {
  const { sum, slowest, busy_mounts: busy } = mounts;
  const worst = Math.max(0, ...slowest.map((mount) => total(mount.waits)));
  const [, cause, advice] = WAITS.toSorted(([one], [other]) => sum.waits[other] - sum.waits[one])[0];
  let lines = [verdict("good", "No. Calls hardly wait.")];
  const hint = element("p.note", "The log of the mount says why.");
  if (sum.without_store > 0) {
    lines = [verdict("bad", "Yes. The object store fails or hangs."), hint];
  } else if (sum.io_errors > 0) {
    lines = [verdict("bad", `${count(sum.io_errors, "call")} failed with EIO in the last minute.`), hint];
  } else if (busy === 0) {
    lines = [verdict("idle", "No mount has finished a call lately.")];
  } else if (worst >= NOTABLE_WAIT) {
    lines = [verdict("warning", `Calls wait mostly for ${cause}.`), element("p.note", withCode(advice))];
  }
  const rates = [[`${bytes(sum.read_bytes)}/s`, "read"], [`${bytes(sum.written_bytes)}/s`, "written"]];
  return [...lines, figures([[number(busy), "busy mounts"], [`${number(sum.operations)}/s`, "calls"], ...rates])];
}

export function slowestMounts({ mounts }) {
  const longest = Math.max(NOTABLE_WAIT, ...mounts.slowest.map((mount) => total(mount.waits)));
  const row = (mount) => [
    clientOf(mount, mounts.slowest),
    mount.without_store + mount.io_errors > 0 ? element("span.chip", mount.without_store ? "no store" : `${mount.io_errors} EIO`) : bar(WAITS.map(([key]) => [key, mount.waits[key] / longest])),
    duration(total(mount.waits)),
  ];
  return [table(["slowest mounts", "waits for", "#per second"], mounts.slowest.slice(0, ROWS_MAX).map(row))];
}

const placeOf = (row) => (row.path === null ? (row.inode === null ? "all others" : "a removed directory") : userName(row.path));

export function load({ load }) {
  const slowed = load.projects.find((row) => row.slowed_by);
  const silent = load.silent_nodes.length > 0 && element("p.note", `Without the figures of node ${load.silent_nodes.join(", ")}.`);
  const [busiest] = load.directories;
  if (!busiest || load.operations === 0) return [verdict("idle", "Nobody. The servers are idle."), silent];
  if (load.operations < NOTABLE_OPERATIONS && !slowed) return [verdict("idle", "Nobody. The servers are nearly idle."), silent];
  const share = Math.min(100, Math.round((100 * busiest.operations) / load.seconds / load.operations));
  return [
    element("p.verdict.idle", element("span", `${share} % of it is in `, placeOf(busiest))),
    slowed && element("p.note", `Slowed by a ${slowed.slowed_by}: `, placeOf(slowed)),
    silent,
  ];
}

export function loadTables({ load }) {
  const rate = (value) => number(value / load.seconds);
  const waited = (row) => duration((row.waited_seconds + (row.bytes_waited_seconds ?? 0)) / load.seconds);
  const project = (row) => [
    row.tenant ? [userName(row.tenant), element("small", " ", placeOf(row))] : placeOf(row),
    rate(row.operations) + (row.ops_limit === null ? "" : ` of ${number(row.ops_limit)}`),
    waited(row),
  ];
  const client = (row) => [
    clientOf(row, load.clients),
    rate(row.operations),
    waited(row),
  ];
  const directory = (row) => [placeOf(row), rate(row.operations), waited(row)];
  const first = (rows) => rows.filter((row) => row.operations > 0).slice(0, ROWS_MAX);
  const columns = ["#per second", "#queued"];
  return [
    load.projects.length > 1 && table(["tenants and limits", ...columns], first(load.projects).map(project)),
    table(["clients", ...columns], first(load.clients).map(client)),
    table(["directories", ...columns], first(load.directories).map(directory)),
  ];
}

export function quotas({ quotas }, all) {
  const row = (quota) => {
    const [kind, format] = quota.fullest === "bytes" ? [quota.bytes, bytes] : [quota.inodes, number];
    const limit = kind.hard ?? kind.soft;
    const share = limit > 0 ? kind.used / limit : 1;
    const tone = share >= FULL_SHARE ? "bad" : share >= 0.85 || kind.above_soft ? "warning" : "good";
    const unit = quota.fullest === "bytes" ? "" : " inodes";
    return [userName(quota.directory ?? `inode ${quota.inode}`), bar([[tone, share]]), `${format(kind.used)} of ${format(limit)}${unit}`];
  };
  const status = all.status;
  const held = [[status?.snapshots_only.bytes, "only in snapshots"], [status?.backup?.held_bytes, "only in the backup"]];
  const heading = quotas.count > quotas.fullest.length ? `fullest of ${quotas.count} quotas` : "quotas";
  return [
    figures(held.map(([value, label]) => [typeof value === "number" ? bytes(value) : "?", label])),
    table([heading, "", "#used"], quotas.fullest.map(row)) ?? element("p.note", "No directory has a quota."),
  ];
}

export function safety({ status }, all) {
  const checks = [
    ["Backup", ...backup(status)],
    ["Replicas", ...replicas(status)],
    ["Stored bytes", ...store(status, all.mounts)],
    ["Staged bytes", ...staged(status, all.mounts)],
    ["Certificates", ...certificates(status)],
  ];
  const item = ([name, tone, text]) => element(`li.${tone}`, element("b", name), element("span", withCode(text)));
  return [element("ul.checks", checks.map(item))];
}

function problemOf(status, codes) {
  const found = status.problems.filter((_, index) => codes.test(status.problem_codes[index]));
  return found.length > 1 ? `${found[0]} (and ${found.length - 1} more, see above)` : found[0];
}

function backup(status) {
  const stalled = problemOf(status, /^(backup-stalled|restore-unaccepted)/);
  if (stalled) return ["bad", stalled];
  if (status.level < BACKUP_LEVEL) return ["warning", "None before `pando cluster upgrade`."];
  if (status.backup === null) return ["idle", "Only an administrator is told."];
  if (!status.backup.enabled) return ["warning", "It is switched off."];
  if (status.backup.points === null) return ["idle", "Not known at the moment."];
  if (status.backup.newest === null) return ["warning", "There is no restore point yet."];
  const age = status.backup.age_seconds < 60 ? "less than a minute" : duration(Math.round(status.backup.age_seconds / 60) * 60);
  return ["good", `${count(status.backup.points, "restore point")}; the newest is ${age} old.`];
}

function replicas(status) {
  const problem = problemOf(status, REPLICA_CODES);
  if (problem) return ["bad", problem];
  if (status.nodes.length < 3) return ["warning", `With ${count(status.nodes.length, "node")}, no node may fail.`];
  if (status.replicas < 3) return ["warning", `With ${count(status.replicas, "replica")} of each shard, no node may fail.`];
  if (status.nodes.some((node) => !node.up)) return ["warning", "A node is down."];
  return ["good", "Every shard has all its replicas."];
}

function store(status, mounts) {
  const problem = problemOf(status, STORE_CODES);
  if (problem) return ["bad", problem];
  if (mounts?.sum.io_errors > 0) return ["warning", "Calls have failed. `pando fsck --store` names files whose bytes are missing."];
  if (status.backup?.scrub_rate) return ["good", "The scrub has found no damage."];
  return ["idle", "Not watched while the scrub is off. `pando fsck --store` checks them."];
}

function staged(status, mounts) {
  if (status.staged === null) return ["idle", "Not known while shard 0 has no leader."];
  if (status.staged.length === 0) return ["good", "Nothing is staged."];
  const size = mounts?.sum.staged_bytes ? bytes(mounts.sum.staged_bytes) : "Some bytes";
  const more = status.staged.length > 1 ? ` and ${status.staged.length - 1} more` : "";
  return ["warning", `${size} not yet in the store, on ${status.staged[0]}${more}. If that mount has ended, start it again with its staging folder.`];
}

function certificates(status) {
  const ends = status.nodes.map((node) => node.certificate_valid_until).filter(Boolean).sort();
  if (ends.length === 0) return ["idle", "This cluster has no TLS."];
  const left = Date.parse(ends[0]) / 1000 - Date.now() / 1000;
  return [left < CERTIFICATE_WARNING_SECONDS ? "bad" : "good", `Those of the nodes are valid until ${ends[0].slice(0, 10)}.`];
}

export function changes(state) {
  const item = (change) => element("li", element("time", clock(change.time)), element("span", withCode(change.text)));
  const started = { time: state.started, text: "The dashboard has started to watch." };
  return [element("ol.changes", [...state.changes, started].map(item))];
}
