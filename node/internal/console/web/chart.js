// A line chart over the cluster's samples. Its legend shows the latest values, or those under the pointer.

import { cluster } from './cluster.js';
import { h, redraw } from './dom.js';
import * as format from './format.js';
import { hints } from './widgets.js';

let pointer; // 0 to 100 along the time axis of all charts; undefined outside of them

function movePointer(event) {
  const box = event.currentTarget.getBoundingClientRect();
  pointer = event.type === 'pointermove' ? 100 * (event.clientX - box.left) / box.width : undefined;
  redraw();
}

// Each series is {label, color, value(sample), format}. One without a color appears only in the legend.
// A line passes over a null value, and breaks at an undefined one.
// The vertical axis has the format of the first series and reaches at least minimum.
export function chart({ title, note, series, minimum }) {
  const { samples } = cluster;
  const lines = series.filter(({ color }) => color);
  const end = samples.at(-1).time;
  const span = Math.max(30_000, end - samples[0].time);
  const top = roundUp(Math.max(minimum, ...lines.flatMap(({ value }) => samples.map((sample) => value(sample) ?? 0))));
  const x = (sample) => 100 - 100 * (end - sample.time) / span;
  const shown = samples.find((sample) => x(sample) >= pointer) ?? samples.at(-1);
  const label = (one, value) => (one.format ?? format.number)(value ?? undefined);
  const points = (value) => samples.filter((sample) => value(sample) !== null).map((sample) => [x(sample), 100 - 100 * value(sample) / top]);
  const elections = cluster.elections.filter((election) => x(election) >= 0);
  const distance = (election) => Math.abs(x(election) - (pointer ?? 100));
  const [labeled] = elections.toSorted((a, b) => distance(a) - distance(b)); // more labels could overlap

  return h('section.card.chart',
    h('header', h('h2', title), h('span.note', pointer === undefined ? note : format.time(shown.time))),
    h('dl.legend', series.map((one) => h('div',
      h('dt', { title: hints[one.label] }, one.color && h('span.swatch', { class: one.color }), one.label), h('dd', label(one, one.value(shown)))))),
    h('div.y-axis', [top, top / 2].map((value) => h('span', label(series[0], value))), h('span', 0)),
    h('svg.plot', { role: 'img', 'aria-label': `${title} over time`, onpointermove: movePointer, onpointerleave: movePointer },
      h('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none' },
        h('path.grid', { d: 'M0 0H100M0 50H100M0 100H100' }),
        lines.toReversed().map(({ color, value }) => curve(color, points(value)))),
      elections.map((election) => [
        band(Math.max(0, x({ time: election.time - 1000 * (election.pause ?? 0) })), x(election)),
        marker(x(election), election === labeled && `${election.leader} elected${format.afterPause(election)}`),
      ]),
      pointer !== undefined && marker(x(shown))),
    h('div.x-axis', [end - span, end - span / 2, end].map((time) => h('span', format.time(time)))));
}

// Returns the next number whose half is also round.
function roundUp(value) {
  const unit = 10 ** Math.floor(Math.log10(value));
  return unit * ([1, 2, 3, 4, 6, 8].find((factor) => factor * unit >= value) ?? 10);
}

// Draws a line and the area below it. A point without a number interrupts both.
function curve(color, points) {
  const runs = [[]];
  for (const point of points) {
    if (Number.isNaN(point[1])) runs.push([]);
    else runs.at(-1).push(point.map((coordinate) => coordinate.toFixed(2)));
  }
  const path = (close) => runs.filter((run) => run.length).map((run) => `M${run.join('L')}${close(run)}`).join('');
  return [
    h('path.area', { class: color, d: path((run) => `V100H${run[0][0]}Z`) }),
    h('path.line', { class: color, d: path(() => 'h0') }), // h0 makes a single point visible
  ];
}

function band(from, to) {
  return h('rect.pause', { x: `${from}%`, width: `${to - from}%`, height: '100%' });
}

function marker(percent, text) {
  const x = `${percent}%`;
  return [h('line.marker', { x1: x, x2: x, y1: 0, y2: '100%' }), text && h('text', { x, y: -6, 'text-anchor': ['start', 'middle', 'end'][(percent > 33) + (percent > 66)] }, text)];
}
