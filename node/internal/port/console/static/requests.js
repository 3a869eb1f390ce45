// The charts of the request rate and the latency.

import {$, clock, colour, h, linked, loaded, rate, route, showTip, tabs} from './dom.js';
import {state} from './state.js';

const digits = new Intl.NumberFormat('en', {maximumSignificantDigits: 2}).format;
const latency = ms => ms < .995 ? digits(ms * 1000) + ' µs' : ms < 995 ? digits(ms) + ' ms' : digits(ms / 1000) + ' s';
const perSecond = n => rate(n) + '/s';

// An axis has its ticks, and the share of the height at which a value lies.
function linearAxis(values) {
  const most = Math.max(1, ...values), power = 10 ** Math.floor(Math.log10(most / 4));
  const step = [1, 2, 5, 10].find(factor => factor * power * 4 >= most) * power, steps = Math.ceil(most / step);
  return {ticks: Array.from({length: steps + 1}, (_, i) => i * step), share: value => value / (steps * step)};
}

// Latency has a logarithmic axis, so that one slow interval does not flatten the rest.
function logAxis(values) {
  const powers = (values.length ? values : [.5, 5]).map(Math.log10);
  const low = Math.floor(Math.min(...powers)), high = Math.max(low + 1, Math.ceil(Math.max(...powers)));
  return {ticks: Array.from({length: high - low + 1}, (_, i) => 10 ** (low + i)), share: value => (Math.log10(value) - low) / (high - low)};
}

const latencyChart = (title, kind) => ({title, format: latency, axis: logAxis, empty: `No ${kind} were timed in this period`,
  lines: [{name: 'median', colour: 'link', of: view => view[kind].p50_ms}, {name: 'p99', colour: 'warn', of: view => view[kind].p99_ms}]});

const charts = {
  rate: {title: 'Request rate', format: perSecond, axis: linearAxis, empty: 'No values yet',
    lines: [{name: 'reads', colour: 'good', of: view => view.reads.per_second}, {name: 'writes', colour: 'second', of: view => view.writes.per_second}]},
  reads: latencyChart('Read latency', 'reads'),
  writes: latencyChart('Write latency', 'writes'),
};

const margin = {left: 52, right: 6, top: 8, bottom: 20};
const spans = {10: '10 min', 60: '1 h'}; // by minutes

// Unless the viewer has chosen, a history of less than ten minutes is not squeezed into the corner of an hour.
function minutes() {
  const view = state.views.requests, older = view?.reads?.per_second.slice(0, -600e3 / view.interval_ms);
  return Object.hasOwn(spans, route().span) ? Number(route().span) : older?.every(value => value == null) ? 10 : 60;
}

const shown = (view, list) => list.slice(-minutes() * 60e3 / view.interval_ms);
const valueText = (chart, value) => value == null ? '–' : chart.format(value);

// missingNote names the nodes whose requests the charts lack, grouped by the reason.
function missingNote(view) {
  const groups = Map.groupBy(view.missing, node => node.reason), partial = shown(view, view.partial).includes(true);
  if (!groups.size || !partial && !shown(view, view.reads.per_second).includes(null)) return null;
  const names = nodes => nodes.map(n => n.node_id ? 'n' + n.node_id : 'the other nodes').join(', ');
  return h('p.warn.small', {id: 'missing'}, partial ? 'In the shaded periods, the values lack the requests of ' : 'In the gaps, there is no data for ',
    linked([...groups].map(([reason, nodes]) => `${names(nodes)} (${reason})`).join(' and ')), '.');
}

// latestRate returns the last value of the chart. The loads of shards would not add up to it, because each is rounded down.
export function latestRate(kind) {
  const view = state.views.requests, value = view?.[kind]?.per_second.at(-1);
  return value == null ? '–' : (view.partial.at(-1) ? '≥ ' : '') + rate(value);
}

export const requestsCard = () => h('section.card.stack', {id: 'requests'},
  h('div.row', h('h2', 'Client requests'), h('nav.end', tabs('span', String(minutes()), spans))),
  loaded(state.views.requests, view => [
    h('div.charts', Object.entries(charts).map(([name, chart]) => h('div',
      h('div.row', h('h3', chart.title), h('span.row.end.small', chart.lines.map(line =>
        h('span.swatch', {style: `--colour: var(--${line.colour})`}, `${line.name} ${valueText(chart, line.of(view).at(-1))}`)))),
      h('canvas', {id: 'chart-' + name, 'data-chart': name, role: 'img', 'aria-label': chart.title})))),
    missingNote(view),
  ]));

function drawChart(canvas, chart, view) {
  const {clientWidth, clientHeight} = canvas, pen = canvas.getContext('2d');
  canvas.width = clientWidth * devicePixelRatio;
  canvas.height = clientHeight * devicePixelRatio;
  pen.scale(devicePixelRatio, devicePixelRatio);
  pen.translate(margin.left, margin.top);
  const width = clientWidth - margin.left - margin.right, height = clientHeight - margin.top - margin.bottom;
  const lines = chart.lines.map(line => shown(view, line.of(view))), partial = shown(view, view.partial), step = width / partial.length;
  const values = lines.flat().filter(value => value != null), axis = chart.axis(values), y = value => height * (1 - axis.share(value));
  const [rule, dim] = ['line', 'dim'].map(colour);

  Object.assign(pen, {fillStyle: colour('warn'), globalAlpha: .14});
  pen.beginPath();
  partial.forEach((lacks, i) => lacks && pen.rect(i * step, 0, step, height));
  pen.fill();

  Object.assign(pen, {globalAlpha: 1, font: '11px Inter, system-ui, sans-serif', textAlign: 'right', textBaseline: 'middle'});
  for (const tick of axis.ticks) {
    pen.fillStyle = rule;
    pen.fillRect(0, Math.round(y(tick)), width, 1);
    pen.fillStyle = dim;
    pen.fillText(chart.format(tick), -6, y(tick));
  }
  pen.textAlign = 'center';
  const span = minutes() * 60e3, every = (minutes() === 10 ? 2 : 15) * 60e3, begin = view.end_unix_ms - span;
  for (let time = Math.ceil(begin / every) * every; time <= view.end_unix_ms; time += every) {
    const x = (time - begin) / span * width;
    pen.fillRect(Math.round(x), height, 1, 4);
    pen.fillText(new Date(time).toTimeString().slice(0, 5), Math.min(x, width - 10), height + 13);
  }
  if (!values.length) pen.fillText(chart.empty, width / 2, height * .3, width);

  // A line ends at a gap. Round caps turn a value between two gaps into a dot.
  Object.assign(pen, {lineWidth: 1.5, lineJoin: 'round', lineCap: 'round'});
  lines.forEach((line, which) => {
    pen.strokeStyle = colour(chart.lines[which].colour);
    pen.beginPath();
    line.forEach((value, i) => {
      if (value == null) return;
      if (line[i - 1] == null) pen.moveTo((i + .2) * step, y(value));
      pen.lineTo((i + .5) * step, y(value));
    });
    pen.stroke();
  });
}

export function drawCharts() {
  for (const [name, chart] of Object.entries(charts)) {
    const canvas = $('#chart-' + name);
    if (canvas) drawChart(canvas, chart, state.views.requests);
  }
}

export function pointAtChart(event) {
  const chart = charts[event.target.dataset?.chart], view = state.views.requests;
  if (!chart || !view?.partial) return;
  const partial = shown(view, view.partial), width = event.target.clientWidth - margin.left - margin.right;
  const i = Math.floor((event.offsetX - margin.left) / width * partial.length);
  if (i < 0 || i >= partial.length) return;
  const known = shown(view, view.reads.per_second)[i] != null;
  showTip(event, h('b', clock(view.end_unix_ms - (partial.length - 1 - i) * view.interval_ms)),
    known ? chart.lines.map(line => `${line.name} ${valueText(chart, shown(view, line.of(view))[i])}`) : 'not recorded',
    partial[i] && 'without some nodes');
}
