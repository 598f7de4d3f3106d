// The map of space: each entry of a directory is a tile, whose area is its bytes.

import { bytes, count, element, showAge, userName } from "./text.js";

const COLOURS = 6;
// A tile that is smaller, in pixels, has no room for its label.
const LABEL_WIDTH_MIN = 44;
const LABEL_HEIGHT_MIN = 38;

/** Lays out areas, the largest first, in strips along the shorter side, so that tiles are near squares.
 * @param {number[]} areas in pixels @param {number} width @param {number} height */
function layOut(areas, width, height) {
  const free = { x: 0, y: 0, width, height };
  const tiles = [];
  while (tiles.length < areas.length) {
    const side = Math.min(free.width, free.height);
    const rest = areas.slice(tiles.length);
    const thickness = (length) => rest.slice(0, length).reduce((sum, area) => sum + area, 0) / side;
    const worstRatio = (length) => Math.max(rest[0] / thickness(length) ** 2, thickness(length) ** 2 / rest[length - 1]);
    let length = 1;
    while (length < rest.length && worstRatio(length + 1) <= worstRatio(length)) length += 1;
    const across = thickness(length);
    const isColumn = free.width >= free.height;
    let along = 0;
    for (const area of rest.slice(0, length)) {
      const size = area / across;
      tiles.push(isColumn ? { x: free.x, y: free.y + along, width: across, height: size } : { x: free.x + along, y: free.y, width: size, height: across });
      along += size;
    }
    free[isColumn ? "x" : "y"] += across;
    free[isColumn ? "width" : "height"] -= across;
  }
  return tiles;
}

/** The exact bytes of an entry's name, for an address. */
function encoded(entry) {
  const raw = entry.name_bytes ?? new TextEncoder().encode(entry.name);
  return Array.from(raw, (byte) => `%${byte.toString(16).padStart(2, "0")}`).join("");
}

export class SpaceMap {
  #panel = document.getElementById("map");
  #tiles = this.#panel.querySelector(".tiles");
  #request;
  // The entries that lead to the shown directory.
  #trail = [];
  #data = null;
  #error = null;
  #measuredAt = null;
  #isLoading = false;
  #isByInodes = false;

  /** @param {(path: string) => Promise<any>} request */
  constructor(request) {
    this.#request = request;
    new ResizeObserver(() => this.#draw()).observe(this.#tiles);
  }

  /** Measures a directory. It is not measured again by itself, because that may read many names. */
  async open(trail) {
    [this.#trail, this.#data, this.#error, this.#measuredAt, this.#isLoading] = [trail, null, null, null, true];
    this.#draw();
    const answer = await this.#request(`api/space?/${trail.map(encoded).join("/")}`).catch((error) => ({ data: null, error: error.message }));
    if (trail !== this.#trail) return;
    [this.#data, this.#error, this.#isLoading] = [answer.data, answer.error, false];
    this.#measuredAt = answer.data && performance.now();
    this.#draw();
  }

  retryIfFailed() {
    if (this.#error && !this.#isLoading) this.open([...this.#trail]);
  }

  showAge() {
    showAge(this.#panel, this.#measuredAt && (performance.now() - this.#measuredAt) / 1000, this.#error, false);
  }

  #draw() {
    const crumb = (label, depth) => {
      const button = element("button", label);
      button.title = "Measure this directory";
      button.onclick = () => this.open(this.#trail.slice(0, depth));
      return button;
    };
    this.#panel.querySelector("nav").replaceChildren(crumb("/", 0), ...this.#trail.map((entry, index) => crumb(userName(entry.name), index + 1)));
    this.showAge();
    const entries = this.#data ? [...this.#data.entries, ...(this.#data.rest ? [this.#data.rest] : [])] : [];
    const sum = (key) => entries.reduce((total, entry) => total + entry[key], 0);
    // A tree of empty files is drawn by its inodes.
    const key = sum("bytes") > 0 && !this.#isByInodes ? "bytes" : "inodes";
    const drawn = entries.filter((entry) => entry[key] > 0).sort((one, other) => other[key] - one[key]);
    const { clientWidth: width, clientHeight: height } = this.#tiles;
    const places = layOut(drawn.map((entry) => (entry[key] / sum(key)) * width * height), width, height);
    this.#tiles.replaceChildren(...drawn.map((entry, index) => this.#tile(entry, places[index], index)));
    const isComplete = this.#data?.complete;
    const summary = `${bytes(sum("bytes"))} and ${count(sum("inodes"), "inode")}`;
    const note = isComplete ? `${summary}.` : `At least ${summary}. Striped tiles were not read to the end; a quota makes a directory's figure exact.`;
    const toggle = element("button.link", this.#isByInodes ? "Draw by bytes" : "Draw by inodes");
    toggle.onclick = () => {
      this.#isByInodes = !this.#isByInodes;
      this.#draw();
    };
    this.#panel.querySelector(".note").replaceChildren(...(this.#data ? [note, " ", toggle] : []));
  }

  #tile(entry, place, index) {
    const tile = element(entry.directory ? `button.tile.colour-${index % COLOURS}` : "div.tile");
    const name = entry.name === undefined ? element("i", count(entry.count, "other")) : userName(entry.name);
    const size = `${entry.complete ? "" : "≥ "}${bytes(entry.bytes)}`;
    tile.title = `${name.textContent}: ${size}, ${count(entry.inodes, "inode")}`;
    tile.classList.toggle("partial", !entry.complete);
    if (place.width >= LABEL_WIDTH_MIN && place.height >= LABEL_HEIGHT_MIN) tile.append(name, element("small", size));
    if (entry.directory) tile.onclick = () => this.open([...this.#trail, entry]);
    Object.assign(tile.style, { left: `${place.x}px`, top: `${place.y}px`, width: `${place.width}px`, height: `${place.height}px` });
    return tile;
  }
}
