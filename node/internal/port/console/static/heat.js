// The heat map: keys from top to bottom, time from left to right.

import {$, bytes, clock, h, href, link, loaded, range, rate, route, showTip, tabs} from './dom.js';
import {state} from './state.js';

const ramp = [[20, 27, 48], [62, 42, 116], [150, 55, 125], [222, 102, 78], [244, 204, 110]];
const keyLabels = 12, minColumns = 8;

export const heatQuery = () => ({by: route().by ?? 'requests', back: route().back ?? '15m'});

const peak = heat => Math.max(1, ...heat.cells);
const amount = (heat, value) => heat.unit.startsWith('bytes') ? bytes(value) + ' per second' : `${rate(value)} ${heat.unit}`;

// firstColumn leaves out the time before the history begins, so that a young cluster fills the picture.
function firstColumn({cells, times}) {
  const first = cells.reduce((least, value, i) => value < 0 ? least : Math.min(least, i % times.length), Infinity);
  return Math.max(0, Math.min(first, times.length - minColumns));
}

function notes(heat) {
  const first = firstColumn(heat), shown = heat.cells.filter((_, i) => i % heat.times.length >= first), hasGaps = shown.some(value => value < 0);
  return [shown.every(value => value <= 0) && (hasGaps ? 'No load was recorded. ' : 'No load in this period. '), hasGaps && 'Black: not recorded.'];
}

// The square root keeps moderate load visible beside a hot spot.
function colour(share) {
  const at = Math.sqrt(share) * (ramp.length - 1), i = Math.min(Math.floor(at), ramp.length - 2);
  return `rgb(${ramp[i].map((low, k) => Math.round(low + (ramp[i + 1][k] - low) * (at - i)))})`;
}

// shardOf returns the shard that now holds the first key of a row, or '' if that is not known.
const shardOf = (heat, row) => heat.shard_ids[row] ? 's' + heat.shard_ids[row] : '';

function rowLabel(heat, row) {
  const key = heat.bounds[row] || 'first', shard = shardOf(heat, row);
  return h('code', {title: heat.bounds[row]}, shard ? link(shard, key) : key);
}

function chart(heat) {
  const rows = heat.bounds.length - 1;
  if (rows < 1) return h('p.dim', 'No load is recorded yet. The history gets a column every 15 seconds.');
  const step = Math.ceil(rows / keyLabels), labelled = [...Array(rows).keys()].filter(row => row % step === 0);
  const end = heat.times.at(-1), begin = heat.times[firstColumn(heat)] - (heat.times[1] - heat.times[0]);
  return [
    h('div.heat',
      h('div.keys.dim', {style: 'grid-template-rows: ' + labelled.map(row => Math.min(step, rows - row) / rows * 100 + '%').join(' ')},
        labelled.map(row => rowLabel(heat, row))),
      h('canvas', {id: 'heat', role: 'img', 'aria-label': 'Load by key range and time'}),
      h('div.times.dim.small', [0, .25, .5, .75, 1].map(part => h('span', clock(begin + part * (end - begin)))))),
    h('div.row.dim.small', notes(heat), h('span.end', '0'),
      h('span.scale', {style: `background: linear-gradient(to right, ${ramp.map(c => `rgb(${c})`)})`}), amount(heat, peak(heat))),
  ];
}

export function heatPage() {
  const {by, back} = heatQuery();
  return h('section.card.stack',
    h('div.row', h('h2', 'Load by key and time'),
      h('nav.end', tabs('by', by, {requests: 'Requests', bytes: 'Bytes', cpu: 'CPU'})),
      h('nav', tabs('back', back, {'15m': '15 min', '1h': '1 h', '6h': '6 h', '24h': '24 h', '168h': '7 d'}))),
    loaded(state.views.heat, chart));
}

// drawHeat draws a pixel for each cell, and the browser scales them up.
export function drawHeat() {
  const canvas = $('#heat'), heat = state.views.heat;
  if (!canvas) return;
  const columns = heat.times.length, first = firstColumn(heat), top = peak(heat);
  canvas.width = columns - first;
  canvas.height = heat.bounds.length - 1;
  const pen = canvas.getContext('2d');
  heat.cells.forEach((value, i) => {
    pen.fillStyle = value < 0 ? '#0d1117' : colour(value / top);
    pen.fillRect(i % columns - first, Math.floor(i / columns), 1, 1);
  });
}

function cellAt({target: canvas, offsetX, offsetY}, heat) {
  const index = (share, n) => Math.max(0, Math.min(n - 1, Math.floor(share * n)));
  return [index(offsetY / canvas.clientHeight, canvas.height), firstColumn(heat) + index(offsetX / canvas.clientWidth, canvas.width)];
}

export function pointAtHeat(event) {
  const heat = state.views.heat;
  if (event.target.id !== 'heat' || !heat?.cells) return;
  const [row, column] = cellAt(event, heat), value = heat.cells[row * heat.times.length + column], shard = shardOf(heat, row);
  showTip(event, h('b', value < 0 ? 'not recorded' : amount(heat, value)), range({start: heat.bounds[row], end: heat.bounds[row + 1]}),
    clock(heat.times[column]), shard && `Click to open ${shard}, which holds the first of these keys.`);
}

export function clickHeat(event) {
  const heat = state.views.heat, shard = heat?.cells && shardOf(heat, cellAt(event, heat)[0]);
  if (shard) location.hash = href({open: shard});
}
