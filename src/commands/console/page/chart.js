// A small line chart with one line for each member.

import { html, useState } from "./preact.js";
import { UNKNOWN, clock, rounded } from "./format.js";

/** The time axis covers at least this long, so that the first few points do not fill the chart. */
const MIN_SPAN_MS = 5 * 60 * 1000;
/** The number of line colours in views.css. */
const COLOURS = 5;

/** Returns the next value of 1, 2, 5, 10, 20 and so on. */
function axisTop(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return [1, 2, 5, 10].map((step) => step * power).find((top) => top >= value);
}

/** Returns an SVG path, with a gap wherever points are missing. `h0` draws a single point as a dot. */
function path(points, interval, position) {
  const connected = (index) => index > 0 && points[index].time - points[index - 1].time < 2 * interval;
  return points.map((point, index) => (connected(index) ? `L${position(point)}` : `M${position(point)}h0`)).join("");
}

/** Draws `field` of the points in `charts`. The legend has the values at the pointer, or else the newest ones. */
export function Chart({ title, unit, field, charts: { members, interval_ms: interval } }) {
  const [pointer, setPointer] = useState(null);
  const lines = members.map(({ name, points }) => ({ name, points: points.filter((point) => point[field] != null) }));
  const times = members.flatMap(({ points }) => points.map(({ time }) => time));
  const end = Math.max(...times);
  const span = Math.max(MIN_SPAN_MS, end - Math.min(...times));
  const top = axisTop(Math.max(0, ...lines.flatMap(({ points }) => points.map((point) => point[field]))));
  const position = (point) => `${100 - (100 * (end - point.time)) / span} ${100 - (100 * point[field]) / top}`;
  const selected = end - (1 - (pointer ?? 1)) * span;
  const valueOf = ({ points }) => points.findLast(({ time }) => Math.abs(time - selected) < interval)?.[field];
  const track = ({ clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    setPointer((clientX - left) / width);
  };
  return html`
    <figure class="card chart">
      <figcaption><b>${title}</b><span class="muted">${pointer == null ? unit : clock(selected)}</span></figcaption>
      <div class="y-axis" aria-hidden="true">${[top, top / 2, 0].map((value) => html`<span>${rounded(value)}</span>`)}</div>
      <svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label="${title}, ${unit}"
        onPointerMove=${track} onPointerLeave=${() => setPointer(null)}>
        <path class="grid" d="M0 0h100M0 50h100M0 100h100${pointer == null ? "" : `M${100 * pointer} 0v100`}" />
        ${lines.map(({ points }, index) => html`<path class="line line-${index % COLOURS}" d=${path(points, interval, position)} />`)}
      </svg>
      ${lines.every(({ points }) => !points.length) && html`<p class="idle muted">No requests to measure</p>`}
      <div class="x-axis" aria-hidden="true">${[1, 0.5, 0].map((back) => html`<span>${clock(end - back * span).slice(0, 5)}</span>`)}</div>
      <ul class="legend">
        ${lines.map((line, index) => html`
          <li><i class="line-${index % COLOURS}" />${line.name} <b>${valueOf(line) == null ? UNKNOWN : rounded(valueOf(line))}</b></li>`)}
      </ul>
    </figure>`;
}
