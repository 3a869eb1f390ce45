// The map: a card for each node, and on its canvas a cell for each replica, in key order.

import {$, badge, bytes, card, colour, count, h, href, labels, lastLoaded, lightScheme, link, nodeTitle, outdated, plural, range, rate, requestRate, requests, route, shardFigures, shardSize, showTip, table} from './dom.js';
import {eventList} from './eventlog.js';
import {drawCharts, latestRate, requestsCard} from './requests.js';
import {hasReported, isDown, isStale, liveVoters, state, trouble, troubles} from './state.js';

// Each state has a colour for a leader and one for a follower.
const onDark = {
  quiet: ['#5f96e8', '#27395a'],
  hot: ['#d68cf5', '#5b3d75'],
  'replica down': ['#e0ac4c', '#5f4c28'],
  'no leader': ['#ee706d', '#a33d3f'],
  'no quorum': ['#ee706d', '#a33d3f'],
  down: ['#2a303a', '#2a303a'],
};
const onLight = {
  quiet: ['#2c67c7', '#c6d8f5'],
  hot: ['#9236b8', '#e5c9f1'],
  'replica down': ['#9c6a08', '#f1dcae'],
  'no leader': ['#c42f2b', '#f0a3a1'],
  'no quorum': ['#c42f2b', '#f0a3a1'],
  down: ['#e1e5eb', '#e1e5eb'],
};
const colours = () => lightScheme.matches ? onLight : onDark;
const maxEffects = 60, maxCards = 12, maxTroubled = 8;

let grids = new Map(); // by node: {canvas, shards, columns, width, height, gap}
let hovered = 0;

export function nodeBadges(node) {
  if (state.lost) return badge('dim', 'unknown');
  if (isStale('nodes')) return state.views.health?.checks && isDown(node.node_id) ? badge('bad', 'no response') : badge('dim', 'unknown');
  return [
    badge(node.alive ? 'good' : 'bad', node.alive ? 'up' : 'down'),
    node.unhealthy && badge('warn', 'unhealthy'),
    node.commission && badge('warn', node.commission),
    isDraining(node) && badge('warn', 'draining'),
    isShortOfSpace(node) && badge('bad', 'disk ' + node.disk_level),
  ];
}

function nodeCard(node) {
  const where = `${labels(node)} ${node.address}`;
  return h('section.card.stack.node' + (node.alive ? '' : '.down'),
    h('div.row', h('h2', link('n' + node.node_id, nodeTitle(node))), node.meta_leader && badge('dim', 'meta'), h('span.row.end', nodeBadges(node))),
    h('p.dim.small', {title: where}, where),
    h('p.small', node.alive && !hasReported(node) ? 'no report yet'
      : node.alive ? `${plural(node.replicas, 'replica')} · leads ${count(node.leaders)} · ${requestRate(node.load)} req/s`
      : node.last_seen_ms ? `not seen for ${count(Math.round(node.last_seen_ms / 1000))} s` : 'silent'),
    h('canvas', {id: 'replicas-' + node.node_id, 'data-node': node.node_id, role: 'img', 'aria-label': 'Replicas on n' + node.node_id}));
}

const isDraining = node => node.draining && node.draining !== 'none';
const isShortOfSpace = node => node.disk_level && node.disk_level !== 'ok';
const isException = node => Boolean(!node.alive || node.unhealthy || node.commission || isDraining(node) || isShortOfSpace(node));

// shownNodes returns the nodes that get a card. In a large cluster, those are the exceptions, and then the nodes of the open shard.
function shownNodes() {
  const all = [...state.nodes.values()];
  if (all.length <= maxCards || route().nodes === 'all') return all;
  const open = route().open ?? '', ofShard = open[0] === 's' && state.shards.get(Number(open.slice(1)))?.nodes || [];
  const chosen = n => open === 'n' + n.node_id || ofShard.includes(n.node_id);
  return [...new Set([...all.filter(isException).slice(0, maxCards), ...all.filter(chosen)])];
}

// total adds up a figure of the nodes that report now, and says so if those are not all.
function total(nodes, figureOf, format) {
  const known = nodes.filter(n => n.alive && hasReported(n));
  if (!known.length) return 'unknown';
  return [format(known.reduce((sum, n) => sum + figureOf(n), 0)), known.length < nodes.length && h('p.dim.small', ' on ' + plural(known.length, 'node'))];
}

// zonesCard sums up the nodes of a large cluster.
function zonesCard() {
  const all = [...state.nodes.values()], zoneOf = n => [n.labels.region, n.labels.zone].filter(Boolean).join('/') || 'none';
  const rows = [...new Set(all.map(zoneOf))].sort().map(zone => {
    const nodes = all.filter(n => zoneOf(n) === zone), up = nodes.filter(n => n.alive);
    return [zone, badge(up.length < nodes.length ? 'bad' : 'good', `${up.length} of ${nodes.length}`), total(nodes, n => n.replicas, count),
      total(nodes, n => n.leaders, count), total(nodes, n => n.disk_bytes, bytes), total(nodes, n => requests(n.load), rate)];
  });
  const showsAll = route().nodes === 'all';
  return h('section.card.stack', {id: 'zones'},
    h('div.row', h('h2', 'Nodes by zone'), h('a.end.small', {href: href({nodes: showsAll ? '' : 'all'})}, showsAll ? 'Only the exceptions' : `All ${count(all.length)} nodes`)),
    table(['Zone', 'Up', 'Replicas', 'Leaders', 'On disk', 'Req/s'], rows));
}

function figures(top) {
  const all = [...state.nodes.values()], up = all.filter(n => n.alive);
  return h('section.card.figures', Object.entries({
    'Nodes up': `${up.length} of ${state.nodes.size}`, Shards: count(top.shard_count), 'Reads/s': latestRate('reads'),
    'Writes/s': latestRate('writes'), 'On disk': total(all, n => n.disk_bytes, bytes), 'Disk free': total(all, n => n.disk_free_bytes, bytes),
  }).map(([name, value]) => h('div', h('h3', name), h('b', value))));
}

function legend() {
  const swatch = (text, fill, kind = '') => h('span.swatch' + kind, {style: '--colour: ' + fill}, text);
  return h('span.row.end.dim.small', swatch('leader', colours().quiet[0]), swatch('follower', colours().quiet[1]),
    swatch('learner', colours().quiet[0], '.hollow'), ['hot', 'replica down'].map(name => swatch(name, colours()[name][0])),
    swatch('no leader or quorum', colours()['no leader'][0]));
}

export const troubleBadge = shard => trouble(shard) && badge(trouble(shard) === 'replica down' ? 'warn' : 'bad', trouble(shard));

function troubleCard() {
  const groups = Map.groupBy(state.shards.values(), trouble), ill = troubles.flatMap(name => groups.get(name) ?? []);
  if (!ill.length) return h('section', {id: 'trouble', hidden: true}); // the cards below keep their places, and so their canvases
  const list = table(['Shard', 'State', 'Voters up', 'Keys'], ill.slice(0, maxTroubled).map(s => {
    const {up, all} = liveVoters(s);
    return [link('s' + s.shard_id), troubleBadge(s), h('span.nowrap', `${up} of ${all}`), range(s)];
  }));
  return h('section.card.stack', {id: 'trouble'},
    h('div.row', h('h2', `${plural(ill.length, 'shard')} in trouble`),
      h('span.dim', troubles.filter(name => groups.has(name)).map(name => `${name}: ${count(groups.get(name).length)}`).join(' · '))),
    isStale('shards') ? [outdated(state.views.shards, list), h('p.dim.small', 'These are the last known replicas, compared with the nodes that respond now.')] : list);
}

export function mapPage() {
  const shown = shownNodes(), large = state.nodes.size > maxCards;
  return [
    lastLoaded(state.views.nodes, figures),
    troubleCard(),
    large && zonesCard(),
    !large && requestsCard(),
    (!large || shown.length > 0) && h('div.row', h('h2', 'Replicas by node'), lastLoaded(state.views.shards, page => [
      page.busiest && h('span.dim', 'Showing up to 1,000 of the busiest shards. Only admins may list all shards.'),
      route().after && h('a', {href: href({after: ''})}, 'First shards'),
      page.next && h('a', {href: href({after: page.next})}, `Shards after these ${count(state.shards.size)}`),
    ]), legend()),
    h('div.nodes' + (isStale('nodes') || isStale('shards') ? '.stale' : ''), shown.map(nodeCard)),
    large && requestsCard(),
    h('div.columns',
      h('section.card.stack', h('div.row', h('h2', 'Latest events'), h('a.end.small', {href: href({page: 'events'})}, 'All events')),
        h('div', {id: 'activity'}, lastLoaded(state.views.eventlog, eventList))),
      card('Busiest shards', lastLoaded(state.views.nodes, top => table(['Shard', 'Req/s', 'Size', 'Keys'],
        top.shards.map(s => [link('s' + s.shard_id), requestRate(s.load), shardSize(s), range(s)]))))),
  ];
}

// cellSize returns the width, height and gap at which so many replicas still make a card of a handy height.
function cellSize(replicas, cardWidth) {
  if (replicas <= Math.floor(cardWidth / 52) * 7) return [52, 34, 4];
  const side = Math.max(4, Math.min(20, Math.floor(Math.sqrt(cardWidth * 130 / replicas))));
  return [side, side, side > 9 ? 2 : 1];
}

export function drawMap() {
  drawCharts();
  const before = grids;
  grids = new Map(shownNodes().map(({node_id: id}) => {
    const canvas = $('#replicas-' + id);
    return [id, {canvas, shards: [], span: canvas.clientWidth}];
  }));
  let load = 0;
  for (const shard of state.shards.values()) {
    load += shard.requests;
    for (const node of shard.nodes) grids.get(node)?.shards.push(shard);
  }
  const hot = Math.max(100, 3 * load / state.shards.size);
  const most = Math.max(...[...grids.values()].map(g => g.shards.length));
  for (const [node, grid] of grids) {
    const [width, height, gap] = cellSize(most, grid.span);
    Object.assign(grid, {node, hot, width, height, gap, columns: Math.max(1, Math.floor((grid.span + gap) / width))});
    drawGrid(grid);
  }
  const effects = state.effects.splice(0).slice(0, maxEffects);
  if (matchMedia('(prefers-reduced-motion: reduce)').matches) return;
  for (const {shard, source = shard, from, to} of effects) animate(placeOf(before.get(from), source), placeOf(grids.get(to), shard));
}

const cellOf = (grid, i) => [i % grid.columns * grid.width, Math.floor(i / grid.columns) * grid.height, grid.width - grid.gap, grid.height - grid.gap];

function drawGrid(grid) {
  const {canvas, node} = grid, height = Math.max(1, Math.ceil(grid.shards.length / grid.columns)) * grid.height;
  canvas.width = grid.span * devicePixelRatio;
  canvas.height = height * devicePixelRatio;
  canvas.style.height = height + 'px';
  const pen = canvas.getContext('2d');
  pen.scale(devicePixelRatio, devicePixelRatio);
  Object.assign(pen, {font: '500 12px Inter, system-ui, sans-serif', textAlign: 'center', textBaseline: 'middle'});
  const down = isDown(node), named = grid.width > 40, open = Number(route().open?.match(/^s(\d+)$/)?.[1]), marked = [];
  const palette = colours(), [ground, dim, text] = ['ground', 'dim', 'text'].map(colour);
  grid.shards.forEach((shard, i) => {
    const [x, y, w, tall] = cellOf(grid, i), leads = shard.leader === node && !down;
    const [bright, muted] = palette[down ? 'down' : trouble(shard) || (shard.requests >= grid.hot ? 'hot' : 'quiet')];
    pen.fillStyle = leads ? bright : muted;
    if (shard.learners?.includes(node)) {
      pen.strokeStyle = bright;
      pen.strokeRect(x + .5, y + .5, w - 1, tall - 1);
    } else if (named) {
      pen.beginPath();
      pen.roundRect(x, y, w, tall, 4);
      pen.fill();
    } else pen.fillRect(x, y, w, tall);
    if (named) {
      pen.fillStyle = leads && !shard.learners?.includes(node) ? ground : down ? dim : text;
      pen.fillText('s' + shard.shard_id, x + w / 2, y + tall / 2 + 1, w - 4);
    }
    if (shard.shard_id === hovered || shard.shard_id === open) marked.push(named ? [x + 1, y + 1, w - 2, tall - 2] : [x - 2, y - 2, w + 4, tall + 4]);
  });
  Object.assign(pen, {strokeStyle: text, lineWidth: 2});
  for (const box of marked) pen.strokeRect(...box);
}

// placeOf returns the keyframe that covers a replica on the page.
function placeOf(grid, id) {
  const i = grid?.canvas.isConnected ? grid.shards.findIndex(s => s.shard_id === id) : -1;
  if (i < 0) return null;
  const [x, y, w, tall] = cellOf(grid, i), box = grid.canvas.getBoundingClientRect();
  return {translate: `${box.x + scrollX + x - 2}px ${box.y + scrollY + y - 2}px`, width: w + 4 + 'px', height: tall + 4 + 'px'};
}

function animate(from, to) {
  if (!to) return;
  const mark = $('#effects').appendChild(h(from ? 'div.flight' : 'div'));
  const frames = [{...from ?? to, easing: 'ease-in-out'}, {...to, opacity: .85, offset: .5}, {...to, opacity: 0}];
  mark.animate(frames, 2200).onfinish = () => mark.remove();
}

function shardAt(event) {
  const grid = grids.get(Number(event.target.dataset?.node));
  if (!grid) return undefined;
  const column = Math.floor(event.offsetX / grid.width);
  return column < grid.columns ? grid.shards[Math.floor(event.offsetY / grid.height) * grid.columns + column] : undefined;
}

// pointAtMap describes the shard under the pointer, and marks its replicas on all nodes.
export function pointAtMap(event) {
  const shard = shardAt(event), old = state.shards.get(hovered);
  hovered = shard?.shard_id ?? 0;
  if (shard !== old) {
    for (const grid of grids.values()) if ([old, shard].some(s => s?.nodes.includes(grid.node))) drawGrid(grid);
  }
  if (!shard) return;
  showTip(event, h('b', `s${shard.shard_id} ${trouble(shard)}`), range(shard), shardFigures(shard),
    shard.nodes.map(n => 'n' + n + (isDown(n) ? ' (down)' : n === shard.leader ? ' (leader)' : '')).join(', '));
}

export function clickMap(event) {
  const shard = shardAt(event);
  if (shard) location.hash = href({open: 's' + shard.shard_id});
}
