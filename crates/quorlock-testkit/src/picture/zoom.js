// Makes a page's timelines zoomable with buttons, Ctrl and the mouse wheel, a pinch, or a click on
// a chapter. Dragging pans a timeline. The `.time` element uses milliseconds as its horizontal
// unit, so zooming only has to change its `viewBox` and reposition the text.
"use strict";
// At most MAX_DETAILED operations are drawn individually. Above that, the summary is shown instead.
const MAX_DETAILED = 1600, GROUP = 200;
// The approximate width of a character, and the padding around a label. Keep in sync with lanes.rs.
const CHAR_WIDTH = 6.3, LABEL_PADDING = 8;
// The shortest time range that can be shown, in milliseconds.
const MIN_RANGE = 2;

for (const figure of document.querySelectorAll("figure.timeline")) {
  const picture = figure.querySelector("svg"), time = picture.querySelector(".time");
  const all = selector => [...picture.querySelectorAll(selector)];
  const summary = picture.querySelector(".summary"), turns = all(".turns"), axis = picture.querySelector(".axis");
  const chapters = all(".chapter"), labels = all(".label");
  const [begin, , whole, height] = time.getAttribute("viewBox").split(" ").map(Number);
  const names = Number(time.getAttribute("x"));
  let from = begin, length = whole, width = 0;

  const span = element => [Number(element.dataset.from), Number(element.dataset.until)];
  const isSeen = ([since, until]) => until >= from && since <= from + length;
  const x = at => names + Math.min(1, Math.max(0, (at - from) / length)) * (width - names);
  const set = (element, values) => Object.entries(values).forEach(([name, value]) => element.setAttribute(name, value));
  const show = (element, shown) => shown ? element.removeAttribute("display") : element.setAttribute("display", "none");

  function draw() {
    width = Math.max(figure.clientWidth, 280);
    set(picture, { viewBox: `0 0 ${width} ${height}` });
    set(time, { width: width - names, viewBox: `${from} 0 ${length} ${height}` });
    const seen = turns.filter(group => isSeen(span(group)));
    const singly = seen.length > 0 && seen.length * GROUP <= MAX_DETAILED;
    turns.forEach(group => show(group, singly && seen.includes(group)));
    if (summary) show(summary, !singly);
    for (const chapter of chapters) {
      const [left, right] = span(chapter).map(x);
      show(chapter, right > left);
      set(chapter.querySelector("rect"), { x: left, width: Math.max(1, right - left - 1) });
    }
    for (const label of labels) {
      const [left, right] = span(label).map(x), { text, short } = label.dataset;
      set(label, { x: left + LABEL_PADDING / 2 });
      label.textContent = [text, short].find(words => words.length * CHAR_WIDTH + LABEL_PADDING <= right - left) ?? "";
    }
    drawAxis();
    back.disabled = length === whole;
  }

  function drawAxis() {
    const { top, bottom } = axis.dataset, lines = Math.max(2, Math.floor((width - names) / 65));
    const power = 10 ** Math.floor(Math.log10(length / lines));
    const step = [1, 2, 5, 10].map(n => n * power).find(step => length / step <= lines);
    const decimals = Math.max(0, 3 - Math.floor(Math.log10(step) + 1e-9));
    axis.replaceChildren();
    for (let n = Math.ceil(from / step); n * step <= from + length; n++) {
      const [line, text] = ["line", "text"].map(name => document.createElementNS(picture.namespaceURI, name));
      const place = x(n * step);
      set(line, { x1: place, x2: place, y1: top, y2: bottom });
      set(text, { x: Math.min(place, width - 24), y: top - 6 });
      text.textContent = `${(n * step / 1000).toFixed(decimals)} s`;
      axis.append(line, text);
    }
  }

  function view(newFrom, newLength) {
    length = Math.min(whole, Math.max(MIN_RANGE, newLength));
    from = Math.min(begin + whole - length, Math.max(begin, newFrom));
    draw();
  }
  // Zooms around a point, given as a fraction of the visible range.
  const zoom = (factor, share = 0.5) => view(from + length * share * (1 - factor), length * factor);
  const share = event => {
    const { left, width: shown } = picture.getBoundingClientRect();
    return Math.min(1, Math.max(0, (event.clientX - left - names) / (shown - names)));
  };

  const buttons = document.createElement("div");
  buttons.className = "buttons";
  const [, , , , back] = [
    ["+", "Zoom in", () => zoom(0.5)],
    ["−", "Zoom out", () => zoom(2)],
    ["←", "Earlier", () => view(from - length / 2, length)],
    ["→", "Later", () => view(from + length / 2, length)],
    ["Whole run", "Show the whole run", () => view(begin, whole)],
  ].map(([text, title, act]) => {
    const button = buttons.appendChild(document.createElement("button"));
    Object.assign(button, { type: "button", textContent: text, title, ariaLabel: title, onclick: act });
    return button;
  });
  figure.before(buttons);
  figure.classList.add("zoomed");

  picture.addEventListener("wheel", event => {
    const isSideways = Math.abs(event.deltaX) > Math.abs(event.deltaY);
    if (!event.ctrlKey && !event.metaKey && !isSideways) return;
    event.preventDefault();
    if (isSideways) view(from + event.deltaX / (width - names) * length, length);
    else zoom(Math.exp(Math.max(-50, Math.min(50, event.deltaY)) / 100), share(event));
  }, { passive: false });

  const pointers = new Map();
  let moved = 0, pressed = null;
  picture.addEventListener("pointerdown", event => {
    if (pointers.size === 0) [moved, pressed] = [0, event.target.closest(".chapter")];
    pointers.set(event.pointerId, event.clientX);
    picture.setPointerCapture(event.pointerId);
  });
  picture.addEventListener("pointermove", event => {
    if (!pointers.has(event.pointerId)) return;
    const before = [...pointers.values()], by = event.clientX - pointers.get(event.pointerId);
    pointers.set(event.pointerId, event.clientX);
    const after = [...pointers.values()];
    moved += Math.abs(by);
    if (after.length === 1) return view(from - by / (width - names) * length, length);
    const apart = places => Math.max(20, Math.abs(places[0] - places[1]));
    zoom(apart(before) / apart(after), share(event));
  });
  const lift = event => {
    const isClick = event.type === "pointerup" && moved < 4 && pointers.size === 1;
    pointers.delete(event.pointerId);
    if (!isClick || !pressed) return;
    const [since, until] = span(pressed);
    if (from === since && length === until - since) view(begin, whole);
    else view(since, until - since);
  };
  picture.addEventListener("pointerup", lift);
  picture.addEventListener("pointercancel", lift);
  new ResizeObserver(draw).observe(figure);
  draw();
}
