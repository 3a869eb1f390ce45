// The panel of one shard or node: why it is as it is, and what can be done with it. The panel of a key says where it is.

import {actionButton} from './actions.js';
import {badge, bytes, clock, count, duration, h, href, labels, link, linked, loaded, nodeTitle, range, shardFigures, table} from './dom.js';
import {checkTable} from './health.js';
import {nodeBadges, troubleBadge} from './map.js';
import {hasReported, isDown, state} from './state.js';

const heading = (title, ...more) => h('div.row', h('h1', title), more, h('a.end', {href: href({open: ''})}, 'Close'));
const buttons = (names, args) => [h('h3', 'Actions'), h('div.actions', names.map(name => actionButton(name, args)))];
const folded = (title, content) => h('details', h('summary.dim', title), h('div.stack.folded', content));
const forAdmins = show => state.session.admin ? loaded(state.detail, show) : h('p.dim', 'Only admins may see placement decisions.');

// An entry whose lines have no verdict holds findings, and no decision.
const isFindings = d => d.candidates.length > 0 && d.candidates.every(c => !c.verdict);

function decision(d, when) {
  const line = [when && h('code.dim', clock(when) + ' '), `${d.by}: `, linked(d.outcome)];
  if (!d.candidates.length) return h('p', line);
  return h('details', h('summary', line), table(['Candidate', 'Verdict', 'Detail'],
    d.candidates.map(c => [linked(c.what), badge(c.verdict === 'chosen' ? 'good' : 'dim', c.verdict), c.detail])));
}

function why(id, answer) {
  return [h('h3', 'Why'), h('code.command', 'shardctl why ' + id), loaded(answer, ({summary, now, past}) => {
    const next = now.filter(d => !isFindings(d));
    return [
      h('p', {id: 'why'}, summary),
      now.filter(isFindings).map(d => table(null, d.candidates.map(c => [h('span.dim', c.what), linked(c.detail)]))),
      h('h3', 'What the placement driver would do now'), next.length ? next.map(d => decision(d)) : h('p.dim', 'Nothing.'),
      past.length > 0 && folded(`Earlier decisions (${past.length})`, past.map(d => decision(d, d.unix_ms))),
    ];
  })];
}

const replicaTable = ({replicas}) => table(['Node', 'Role', 'Applied', 'State'], replicas.map(r => [
  link('n' + r.node_id), r.role, r.error ? '–' : count(r.applied),
  r.error || r.faulted ? h('span.bad', r.error || r.faulted) : [r.raft_state, r.lease && ', lease', r.asleep && ', asleep'],
]));

function shardPanel(id, number) {
  const row = state.shards.get(number), shard = row ?? state.detail?.describe?.shard;
  return [
    heading('Shard ' + id, row && troubleBadge(row)),
    shard && h('p', range(shard), row && h('span.dim', ' · ' + shardFigures(row))),
    forAdmins(detail => [
      why(id, detail.why),
      h('h3', 'Replicas'), loaded(detail.describe, replicaTable),
      detail.hot.keys?.length > 0 && [h('h3', 'Hot keys'), table(null, detail.hot.keys.map(k => [(k.share * 100).toFixed(1) + '%', h('code', k.key)]))],
      detail.log.events?.length > 0 && folded('History',
        table(null, detail.log.events.toReversed().map(e => [h('span.dim', clock(e.unix_ms)), e.kind, linked(e.detail)]))),
    ]),
    shard && buttons([...number === 1 ? [] : ['split', 'split-at', 'merge'], 'move', 'transfer-leader', 'add-replica', 'remove-replica', 'verify'], {shard: id}),
  ];
}

const disk = node => !hasReported(node) ? 'unknown'
  : `${bytes(node.disk_bytes)} used, ${bytes(node.disk_free_bytes)} free` + (node.alive ? '' : `, as of ${duration(node.last_seen_ms)} ago`);

function nodePanel(id, number) {
  const node = state.nodes.get(number), checks = state.views.health?.checks?.filter(c => c.where === id) ?? [];
  return [
    heading('Node ' + (node ? nodeTitle(node) : id), node && nodeBadges(node)),
    node && table(null, Object.entries({
      address: node.address, labels: labels(node), version: node.version, disk: disk(node),
      process: node.alive && node.go_heap_bytes ? `${Math.round(node.cpu_millis / 10)} % of a core, ${bytes(node.go_heap_bytes)} of heap` : 'unknown',
    }).map(([name, value]) => [h('span.dim', name), value])),
    forAdmins(detail => why(id, detail.why)),
    node && buttons([node.draining && node.draining !== 'none' ? 'undrain' : 'drain', node.commission ? 'recommission' : 'decommission'], {node: id}),
    checks.length > 0 && [h('h3', 'Checks'), checkTable(checks)],
  ];
}

// An error may quote the key, so it is shown as it is, without links.
function keyPanel() {
  const found = state.detail;
  if (found?.code) return [heading('Key'), h('p.warn', found.error)];
  return [heading('Key'), loaded(found, ({key, shard_id: id, leader, replicas}) => {
    const row = state.shards.get(id), led = leader && !isDown(leader);
    return [
      h('code.command', h('bdi', key)),
      h('p', {id: 'holder'}, 'This key belongs to shard ', link('s' + id), led ? [', which ', link('n' + leader), ' leads.'] : ', which has no known leader.'),
      row && h('p', range(row), h('span.dim', ' · ' + shardFigures(row))),
      h('h3', 'Replicas'),
      table(['Node', 'Role', 'State', 'Address'], replicas.map(({node_id: n, role, address}) => [
        link('n' + n, state.nodes.has(n) ? nodeTitle(state.nodes.get(n)) : 'n' + n), led && n === leader ? 'leader' : role,
        state.nodes.has(n) && nodeBadges(state.nodes.get(n)), address])),
      h('p.dim.small', 'The console does not read the key, so it may or may not exist.'),
    ];
  })];
}

export const panel = id => ({s: shardPanel, n: nodePanel, k: keyPanel})[id[0]](id, Number(id.slice(1)));
