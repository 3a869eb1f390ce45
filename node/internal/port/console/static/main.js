// Routing, the connection to the node, and signing in.

import {openAction} from './actions.js';
import {events, get} from './api.js';
import {backupsPage} from './backups.js';
import {$, h, href, lightScheme, patch, route, tabs} from './dom.js';
import {encryptionPage} from './encryption.js';
import {eventsPage, eventsQuery} from './eventlog.js';
import {healthPage, verdict, verdictCard} from './health.js';
import {clickHeat, drawHeat, heatPage, heatQuery, pointAtHeat} from './heat.js';
import {jobsPage} from './jobs.js';
import {keyspacesPage} from './keyspaces.js';
import {clickMap, drawMap, mapPage, pointAtMap} from './map.js';
import {panel} from './panel.js';
import {pointAtChart} from './requests.js';
import {forget, receive, state} from './state.js';
import {transactionsPage} from './transactions.js';

const pages = new Map(Object.entries({
  map: {title: 'Cluster', view: 'shards', also: ['requests', 'eventlog'], show: mapPage, draw: drawMap, command: 'shards list',
    query: () => ({limit: 20, ...route().after && {after: route().after}})},
  heat: {title: 'Heat map', view: 'heat', show: heatPage, draw: drawHeat, query: heatQuery, command: 'hot map'},
  events: {title: 'Events', view: 'eventlog', show: eventsPage, query: eventsQuery},
  jobs: {title: 'Jobs', view: 'jobs', show: jobsPage, command: 'jobs list', forAdmins: true},
  transactions: {title: 'Transactions', view: 'transactions', show: transactionsPage, command: 'views list'},
  backups: {title: 'Backups', view: 'backups', show: backupsPage, command: 'backup status', forAdmins: true},
  keyspaces: {title: 'Keyspaces', view: 'keyspaces', show: keyspacesPage, command: 'keyspace list', forAdmins: true},
  encryption: {title: 'Encryption', view: 'encryption', show: encryptionPage, command: 'nodes encryption', forAdmins: true},
  health: {title: 'Checks', view: 'health', show: healthPage, command: 'health'},
}));
const retryMs = 2000, detailMs = 2000, silenceMs = 12000;

const currentPage = () => pages.get(route().page) ?? pages.get('map');
const pageQuery = () => new URLSearchParams(currentPage().query?.());
const pagePath = () => `${currentPage().view}?${pageQuery()}`;
const openID = () => route().open?.match(/^([sn]\d+|k:.+)$/s)?.[0]; // a shard, a node, or a key as it was typed
const isKey = id => id[0] === 'k';
const detailPath = id => isKey(id) ? 'key?' + new URLSearchParams({key: id.slice(2)}) : `${id[0] === 's' ? 'shard' : 'node'}?id=${id}`;
const maySee = id => state.session && (state.session.admin || isKey(id));
const sleep = ms => new Promise(resolve => setTimeout(resolve, ms));
const twin = path => h('a', {href: 'api/' + path, 'data-json': path}, 'JSON');

let frame = 0, shownHash;

function refresh() {
  frame ||= requestAnimationFrame(() => {
    frame = 0;
    render();
  });
}

function render() {
  if (location.hash !== shownHash) return; // the state still belongs to the previous link, and navigate is about to run
  const {session} = state, page = currentPage(), open = session && openID(), [tone, title, reasons, mark] = verdict();
  document.title = session ? `${title} · Shardd` : 'Shardd';
  document.body.classList.toggle('stale', Boolean(state.lost));
  document.body.classList.toggle('with-panel', Boolean(open));
  $('#find').hidden = !session;
  patch($('#nav'), session && tabs('page', route().page, Object.fromEntries([...pages].map(([name, p]) => [name, p.title]))));
  patch($('#who'), session && [session.name ? `${session.name} · ${session.admin ? 'admin' : 'read-only'} ` : 'no access control',
    sessionStorage.token && h('button', {id: 'sign-out'}, 'Sign out')]);
  patch($('#verdict'), $('#refused').hidden && verdictCard(tone, title, reasons, mark));
  patch($('#page'), session && page.show());
  patch($('#footer'), session && h('div.row', twin(pagePath()), page.command && h('code', `shardctl --endpoints ${session.node.address} ${page.command}`),
    h('span.end', session.node.cluster_id && `n${session.node.node_id} of cluster ${session.node.cluster_id} · `, session.node.version)));
  patch($('#panel'), open && [panel(open), maySee(open) && twin(detailPath(open))]);
  const opens = open && $('#panel').hidden;
  $('#panel').hidden = !open;
  if (opens) $('#panel').focus();
  page.draw?.();
}

// clear takes everything off the screen that the viewer may have lost the right to see.
function clear() {
  forget();
  $('#dialog').close();
  patch($('#dialog'));
  patch($('#tip'));
  refresh();
}

function refuse(error) {
  clear();
  delete sessionStorage.token;
  $('#refused').hidden = false;
  $('#sign-in').hidden = location.protocol !== 'https:'; // a token must not travel in the clear
  patch($('#refusal'), error.message);
}

// pageEvents yields the events of a page. If the node rejects a parameter of the page's own view, the other views go on without it.
async function* pageEvents(query, own, others, signal, heard) {
  const follow = names => events(new URLSearchParams([...query, ['views', [...new Set(names)]]]), signal, heard);
  try {
    yield* follow([...others, ...own]);
  } catch (error) {
    if (error.status !== 400) throw error;
    for (const name of own) yield [name, {code: 'InvalidArgument', error: error.message}];
    yield* follow(others);
  }
}

// stream follows the current page. It returns when the viewer's rights have changed, and throws when the connection ends.
async function stream(stop) {
  const silent = new AbortController(), signal = AbortSignal.any([stop, silent.signal]);
  let timer;
  const heard = () => {
    clearTimeout(timer);
    timer = setTimeout(() => silent.abort(), silenceMs);
  };
  try {
    heard();
    const session = await get('session', signal), page = currentPage(), query = pageQuery();
    if (state.session && state.session.admin !== session.admin) clear();
    state.session = session;
    $('#refused').hidden = true;
    query.set('brief', 1);
    const own = page.forAdmins && !session.admin ? [] : [page.view];
    for await (const [name, data] of pageEvents(query, own, ['health', 'nodes', ...page.also ?? []], signal, heard)) {
      if (name === 'end') return clear();
      if (name === 'ping') continue;
      state.lost = '';
      receive(name, data);
      refresh();
    }
    throw new Error('the stream has ended');
  } finally {
    clearTimeout(timer);
    silent.abort();
  }
}

async function followPage(signal) {
  while (!signal.aborted) {
    try {
      await stream(signal);
    } catch (error) {
      if (signal.aborted) return;
      if (error.status === 401 || error.status === 403) return refuse(error);
      state.lost = error.status ? error.message : 'The node does not respond';
      delete state.views.health;
      refresh();
      await sleep(retryMs);
    }
  }
}

// The panel polls. A new stream for each click would send all shards again.
async function followDetail(signal) {
  for (const id = openID(); id && !signal.aborted; await sleep(state.session ? detailMs : 200)) {
    if (!maySee(id) || state.detail?.final) continue; // each denial would be another line in the audit log
    const detail = await get(detailPath(id), signal)
      .catch(error => ({code: error.status === 400 ? 'InvalidArgument' : 'failed', error: error.message, final: error.status === 400 || error.status === 403}));
    if (signal.aborted) return;
    if (maySee(id)) state.detail = detail;
    refresh();
  }
}

const running = new Map();

// restart ends a loop and begins it anew, unless the tab is hidden: such a tab costs the cluster nothing.
function restart(loop) {
  running.get(loop)?.abort();
  running.set(loop, new AbortController());
  if (!document.hidden) loop(running.get(loop).signal);
}

let shownPath, shownID;

function navigate() {
  shownHash = location.hash;
  $('#dialog').close();
  $('#tip').hidden = true;
  if (shownPath !== pagePath()) {
    shownPath = pagePath();
    state.views = {health: state.views.health, nodes: state.views.nodes};
    state.shards = new Map();
    patch($('#effects'));
    restart(followPage);
  }
  if (shownID !== openID()) {
    shownID = openID();
    state.detail = null;
    restart(followDetail);
  }
  refresh();
}

// A plain link would not carry the token.
async function download(path) {
  const content = await get(path).catch(error => ({error: error.message}));
  const url = URL.createObjectURL(new Blob([JSON.stringify(content, null, 2)], {type: 'application/json'}));
  h('a', {href: url, download: path.split('?')[0] + '.json'}).click();
  URL.revokeObjectURL(url);
}

addEventListener('hashchange', navigate);
addEventListener('resize', refresh);
lightScheme.onchange = refresh;
document.addEventListener('visibilitychange', () => {
  delete state.views.health;
  [followPage, followDetail].forEach(restart);
  document.title = 'Shardd'; // a hidden tab does not learn of a new verdict
  if (!document.hidden) refresh();
});
addEventListener('keydown', event => {
  if (event.key === 'Escape' && !$('#dialog').open && openID()) location.hash = href({open: ''});
});
for (const type of ['pointermove', 'pointerdown']) {
  addEventListener(type, event => {
    $('#tip').hidden = true;
    pointAtMap(event);
    pointAtHeat(event);
    pointAtChart(event);
  });
}
addEventListener('click', event => {
  const {target} = event, button = target.closest('[data-action]');
  if (button) openAction(button.dataset.action, JSON.parse(button.dataset.args));
  else if (target.id === 'sign-out') {
    delete sessionStorage.token;
    location.reload();
  } else if (target.dataset.json && sessionStorage.token) {
    event.preventDefault();
    download(target.dataset.json);
  } else if (target.id === 'heat') clickHeat(event);
  else clickMap(event);
});

$('#sign-in').onsubmit = event => {
  event.preventDefault();
  sessionStorage.token = event.target.token.value.trim();
  event.target.reset();
  restart(followPage);
};
// Anything but an id or the name of a node is a key. Quotes make a key of those too.
$('#find').onsubmit = event => {
  event.preventDefault();
  const typed = event.target.what.value, text = typed.trim();
  const named = text && [...state.nodes.values()].find(n => n.name === text || n.address === text);
  const id = named ? 'n' + named.node_id : text.toLowerCase();
  location.hash = href({open: /^[sn]\d+$/.test(id) ? id : 'k:' + (text.startsWith('"') ? text : typed)});
  event.target.reset();
};

navigate();
