// A small line plot over time. The lines are SVG that stretches; the labels are HTML, so that they do not.

import { clock } from "./format.js";
import { html } from "./view.js";

/**
 * Plots `samples`, which have a `time` in Unix milliseconds and are oldest first. A `null` value is skipped.
 *
 * @param {{title: string, samples: object[], series: {key: string, label: string}[],
 *   format: (value: ?number) => string}} props The second series is dashed.
 */
export function Plot({ title, samples, series, format }) {
  const peak = Math.max(0, ...samples.flatMap((sample) => series.map(({ key }) => sample[key] ?? 0)));
  const top = roundUp(peak);
  const [start, end] = [samples[0].time, samples.at(-1).time];
  const x = (time) => ((100 * (time - start)) / (end - start || 1)).toFixed(2);
  const y = (value) => (100 - (100 * value) / top).toFixed(2);
  const line = (key) =>
    samples
      .filter((sample) => sample[key] != null)
      .map((sample, index) => {
        const point = `${x(sample.time)} ${y(sample[key])}`;
        // `h0` makes a single sample a dot.
        return index === 0 ? `M${point}h0` : `L${point}`;
      })
      .join("");
  return html`
    <figure class="plot">
      <figcaption>
        <h3>${title}</h3>
        ${series.map(
          ({ key, label }, index) =>
            html`<span class="plot-key series-${index}"
              >${label} <strong>${format(samples.at(-1)[key])}</strong></span
            >`,
        )}
      </figcaption>
      <div class="plot-y" aria-hidden="true"><span>${format(top)}</span><span>0</span></div>
      <svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label="${title}: at most ${format(peak)}">
        <path class="plot-grid" d="M0 0h100M0 50h100M0 100h100" />
        ${series.map(({ key }, index) => html`<path class="series-${index}" d=${line(key)} />`)}
      </svg>
      <div class="plot-x"><span>${clock(start)}</span><span>${clock(end)}</span></div>
    </figure>
  `;
}

/** Returns the least of 1, 2, 3, 5, 10, 20 and so on that is at least `value`. */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return [1, 2, 3, 5, 10].map((step) => step * power).find((candidate) => candidate >= value);
}
