// Elements and formats. A string always becomes a text node, so a key or a label cannot become markup.

import {isOutage, lacksMetaLeader} from './state.js';

export const $ = selector => document.querySelector(selector);

const present = children => children.flat(Infinity).filter(c => c != null && c !== false && c !== '');

// h('p.dim', {title: 'x'}, 'text') makes an element. The attributes are optional.
export function h(spec, ...children) {
  const [tag, ...classes] = spec.split('.');
  const element = document.createElement(tag);
  if (classes.length) element.className = classes.join(' ');
  if (children[0]?.constructor === Object) {
    for (const [name, value] of Object.entries(children.shift())) {
      if (value != null && value !== false) setAttribute(element, name, value);
    }
  }
  element.append(...present(children));
  return element;
}

function setAttribute(element, name, value) {
  if (name === 'style') element.style.cssText = value; // the content policy forbids the attribute
  else element.setAttribute(name, value);
}

// patch gives an element new children and touches only what differs. Focus, selection and scrolling survive a refresh.
export function patch(parent, ...children) {
  const wanted = present(children).map(c => c instanceof Node ? c : new Text(c));
  wanted.forEach((next, i) => {
    const old = parent.childNodes[i];
    if (!old) parent.append(next);
    else if (old.nodeName !== next.nodeName || old.id !== next.id) old.replaceWith(next);
    else if (old.nodeName === 'CANVAS' || old.isEqualNode(next)) return;
    else if (old instanceof Text) old.data = next.data;
    else {
      for (const name of old.getAttributeNames()) if (name !== 'open' && !next.hasAttribute(name)) old.removeAttribute(name);
      for (const {name, value} of next.attributes) if (name !== 'open') setAttribute(old, name, value);
      patch(old, [...next.childNodes]);
    }
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

// The fragment of the URL holds the page and what is open on it, so every state of the console has a link.
export const route = () => ({page: 'map', ...Object.fromEntries(new URLSearchParams(location.hash.slice(1)))});
export const href = change => '#' + new URLSearchParams(Object.entries({...route(), ...change}).filter(([, value]) => value));
export const link = (id, text = id) => h('a', {href: href({open: id})}, text);

// linked turns the ids in a sentence of the server into links, and `commands` into code.
export const linked = (text = '') => text.split(/(`[^`]+`|\b[sn]\d+\b)/)
  .map((part, i) => i % 2 === 0 ? part : part[0] === '`' ? h('code', part.slice(1, -1)) : link(part));

export const tabs = (name, current, choices) => Object.entries(choices)
  .map(([value, text]) => h('a', {href: href({[name]: value}), 'aria-current': value === current}, text));
export const table = (head, rows) => h('div.scroll', h('table',
  head && h('tr', head.map(text => h('th', text))), rows.map(row => h('tr', row.map(cell => h('td', cell))))));
export const card = (title, ...content) => h('section.card.stack', h('h2', title), content);
export const badge = (tone, text) => h('span.badge.' + tone, text);

// An outage gets a sentence, and its error is folded away.
const outage = (view, outcome) => h('details.outage',
  h('summary.warn', `${outcome}: ${lacksMetaLeader() ? 'the meta shard has no leader' : 'the cluster does not respond'}.`), h('p.dim.small', view.error));

function failure(view) {
  if (isOutage(view)) return outage(view, 'Not available');
  if (view.code !== 'InvalidArgument') return h('p.warn', linked(view.error));
  return h('p.warn', 'This link has a bad parameter: ', h('bdi', view.error), '. ', h('a', {href: '#page=' + route().page}, 'Open the page without it'));
}

// loaded shows a view, or why it is missing.
export const loaded = (view, show) => !view ? h('p.dim', 'Loading…') : view.code ? failure(view) : show(view);

// outdated marks content that comes from before the failure of a view.
export const outdated = (view, content) => [outage(view, 'Out of date' + (view.since ? ' since ' + clock(view.since) : '')), h('div.outdated', content)];

// lastLoaded is like loaded, but keeps the last content during an outage.
export const lastLoaded = (view, show) => view?.last ? outdated(view, show(view.last)) : loaded(view, show);

export function showTip(event, ...lines) {
  const tip = $('#tip');
  patch(tip, present(lines).map(line => h('p', line)));
  tip.hidden = false;
  tip.style.left = Math.max(4, Math.min(event.clientX + 14, innerWidth - tip.offsetWidth - 20)) + 'px';
  const below = event.clientY + 18;
  tip.style.top = (below + tip.offsetHeight < innerHeight ? below : event.clientY - tip.offsetHeight - 12) + 'px';
}

export const count = new Intl.NumberFormat('en').format;
export const rate = new Intl.NumberFormat('en', {notation: 'compact', maximumFractionDigits: 1}).format;
export const plural = (n, noun) => `${count(n)} ${noun}${n === 1 ? '' : 's'}`;
export const requests = load => load ? load.reads + load.writes : 0;
export const requestRate = load => load ? rate(requests(load)) : '–';
// Only the leader of a shard reports its size and load.
export const shardSize = shard => shard.leader || shard.size_bytes ? bytes(shard.size_bytes) : 'size unknown';
export const shardFigures = row => `${shardSize(row)} · ${row.leader ? rate(row.requests) : '–'} req/s`;
export const nodeTitle = node => `n${node.node_id} ${node.name}`.trim();
export const labels = node => Object.entries(node.labels).map(pair => pair.join('=')).join(' ');
export const range = shard => h('code', shard.shard_id === 1 ? 'system' : [h('bdi', shard.start || 'first'), ' .. ', h('bdi', shard.end || 'last')]);

export function bytes(n) {
  const unit = Math.min(Math.floor(Math.log2(Math.max(n, 1)) / 10), 5);
  return `${(n / 1024 ** unit).toFixed(unit ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'][unit]}`;
}

// clock shows a local time, with its day unless that is today.
export function clock(ms) {
  const date = new Date(ms), time = date.toTimeString().slice(0, 8);
  return date.toDateString() === new Date().toDateString() ? time : `${date.toDateString().slice(4, 10)} ${time.slice(0, 5)}`;
}

// duration shows a length of time in its largest unit.
export function duration(ms) {
  const [unit, size] = [['d', 86400e3], ['h', 3600e3], ['min', 60e3]].find(([, size]) => ms >= 2 * size) ?? ['s', 1e3];
  return `${Math.round(Math.max(ms, 0) / size)} ${unit}`;
}

// A canvas cannot refer to the colours of the style sheet, so it is drawn again when the scheme changes.
export const lightScheme = matchMedia('(prefers-color-scheme: light)');
export const colour = name => getComputedStyle(document.documentElement).getPropertyValue('--' + name);
