// The losses of several runs over each other, by time and by tokens, under the verdicts on them.
import { nearest, roundStepOf, timeStepOf } from "./axis.js";
import { byId, fill, html, legend, shape, table } from "./dom.js";
import { compact, elapsed, real } from "./format.js";
import { Plot, polyline } from "./plot.js";

const RUN_COLOURS = ["blue", "amber", "green", "pink", "sky", "ink"];

/** A point is [seconds, tokens, loss]; `chart.part` is the one on the x axis. */
class Overlay extends Plot {
  draw({ curves, results }) {
    const { part, format, stepOf } = this.chart;
    // A score is recorded as a negative loss.
    const shown = (value, isScore) => (isScore ? -value : value);
    this.kind = curves.some((each) => each.is_score) ? "score" : "loss";
    this.title = this.kind === "score" ? this.chart.title.replace("Loss", "Score") : this.chart.title;
    this.element.querySelector("h2").textContent = this.title;
    curves = curves.map((curve) => ({
      ...curve,
      points: curve.points.map(([time, tokens, loss]) => [time, tokens, shown(loss, curve.is_score)]),
    }));
    Object.assign(this, { width: this.area.clientWidth, marks: [] });
    this.image.replaceChildren();
    // The first losses would flatten the ends, where runs differ: they may lie above the drawing.
    const later = curves.flatMap(({ points }) => points.slice(Math.round(points.length / 16)));
    const y = this.scale(300, later.map((point) => point[2]), real, true);
    const end = Math.max(1, ...later.map((point) => point[part])),
      step = stepOf(Math.max(1, (70 * end) / this.width));
    for (let tick = 0; tick <= end; tick += step) this.tick(tick / end, format(tick));
    results.forEach(({ target, is_score: isScore }, at) => {
      if (target === null) return;
      this.add(`line dashed ${RUN_COLOURS[at + 1]}`, [`M0 ${y(shown(target, isScore))}H${this.width}`]);
    });
    const entries = curves.map(({ index, run, loss, points }) => {
      const name = `${run}, ${loss.replace("held-out", "validation")}`,
        colour = RUN_COLOURS[index],
        isDotted = loss === "held-out";
      const marks = points.map((point) => ({
        x: (this.width * point[part]) / end,
        y: Math.min(1e4, Math.max(-1e4, y(point[2]) || 0)),
        cells: [name, format(point[part]), real(point[2])],
      }));
      this.add(`line curve ${colour}`, [polyline(marks.map((each) => [each.x, each.y]))]);
      if (isDotted) this.add(colour, marks.map((each) => shape("notice", each.x, each.y)));
      this.marks.push(...marks);
      return isDotted ? [name, colour, "notice"] : [name, `line ${colour}`, "line"];
    });
    fill(this.legend, legend([...entries, [`${this.kind} to reach`, "line dashed quiet", "line"]]));
    this.area.style.height = `${this.height}px`;
    this.show();
  }

  show() {
    const rows = this.values.hidden ? [] : this.marks.map((each) => each.cells);
    this.veil.hidden = true;
    fill(this.values, [table(this.title, ["run", "after", this.kind], rows)]);
  }

  pointedAt({ offsetX: x, offsetY: y }) {
    const cells = nearest(this.marks, (mark) => Math.hypot(mark.x - x, mark.y - y))?.cells;
    return { text: cells ? `${cells[0]}\n${cells[2]} after ${cells[1]}` : "" };
  }
}

const overlays = [
  { id: "by-time", title: "Loss by training time", part: 0, format: elapsed, stepOf: timeStepOf },
  { id: "by-tokens", title: "Loss by data trained on", part: 1, format: compact, stepOf: roundStepOf },
].map((chart) => new Overlay(chart, () => {}));

export function showComparison(comparison) {
  byId("comparison").hidden = !comparison.results.length;
  if (byId("comparison").hidden) return;
  const verdict = ({ text, notes }) => html("p", {}, html("b", {}, text), notes.join(" "));
  fill(byId("results"), comparison.results.map(verdict));
  fill(byId("overlays"), overlays.map((each) => each.element));
  for (const each of overlays) each.draw(comparison);
}
