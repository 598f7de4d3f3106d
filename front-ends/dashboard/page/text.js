// Elements, and numbers as text.
// Invariant: a string only ever becomes a text node, so no name is taken for markup.

/** @typedef {Node | string | null | undefined | false} Child */

/** `name` is like `span.chip.bad`. @param {string} name @param {...(Child | Child[])} children */
export function element(name, ...children) {
  const [tag, ...classes] = name.split(".");
  const node = document.createElement(tag);
  node.classList.add(...classes);
  node.append(...children.flat().filter(Boolean));
  return node;
}

/** Shows the parts between backticks as code. @param {string} sentence */
export function withCode(sentence) {
  return sentence.split("`").map((part, index) => (index % 2 ? element("code", part) : part));
}

/** A user's name. Control characters are shown, and cannot turn the text around. @param {string} text */
export function userName(text) {
  const escape = (character) => `\\u{${character.codePointAt(0).toString(16)}}`;
  const node = element("bdi", text.replace(/[\p{Cc}\u202a-\u202e\u2066-\u2069]/gu, escape));
  node.title = node.textContent;
  return node;
}

/** @param {number} value */
function rounded(value) {
  return value >= 100 ? value.toFixed(0) : String(Number(value.toPrecision(value < 1 ? 2 : 3)));
}

/** @param {number} value @param {number} base @param {string[]} units */
function scaled(value, base, units) {
  let step = 0;
  while (Math.round(value / base ** step) >= base && step < units.length - 1) step += 1;
  return rounded(value / base ** step) + units[step];
}

/** @param {number} value */
export const bytes = (value) => scaled(value, 1024, [" B", " KiB", " MiB", " GiB", " TiB", " PiB", " EiB"]);

/** @param {number} value */
export const number = (value) => scaled(value, 1000, ["", "k", "M", "G"]);

/** @param {number} value @param {string} noun */
export const count = (value, noun) => `${value.toLocaleString("en")} ${noun}${value === 1 ? "" : "s"}`;

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds === 0) return "0";
  if (seconds < 1) return `${rounded(seconds * 1000)} ms`;
  if (seconds < 120) return `${rounded(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

/** @param {number} seconds since 1970 */
export const clock = (seconds) => new Date(seconds * 1000).toLocaleTimeString([], { hourCycle: "h23" });

/** Shows a panel's age, and why it is not newer.
 * @param {Element} panel @param {number | null} age @param {string | null} error @param {boolean} isOutdated */
export function showAge(panel, age, error, isOutdated) {
  const label = age === null ? (error ? "no data" : "loading") : age < 2 ? "now" : `${duration(Math.round(age))} ago`;
  panel.querySelector(".age").textContent = label;
  panel.classList.toggle("outdated", isOutdated);
  const failure = panel.querySelector(".failure");
  failure.hidden = !error;
  replaceIfChanged(failure, error ? withCode(error) : []);
}

/** Leaves equal content alone, so that a selection in it stays. @param {Element} parent @param {Child[]} children */
export function replaceIfChanged(parent, children) {
  const wanted = parent.cloneNode(false);
  wanted.append(...children.filter(Boolean));
  if (!wanted.isEqualNode(parent)) parent.replaceChildren(...wanted.childNodes);
}
