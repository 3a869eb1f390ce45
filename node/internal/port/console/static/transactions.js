// The page of the open transactions and snapshots, and of the locks.

import {badge, bytes, card, count, duration, h, link, linked, loaded, range, table} from './dom.js';
import {state} from './state.js';

const age = ms => h('span.nowrap', ms < 1000 ? ms + ' ms' : duration(ms));
const nodeLinks = ids => ids.map((id, i) => [i > 0 && ' ', link('n' + id)]);
const more = n => n > 0 && h('p.dim', `and ${count(n)} more`);
const unheard = (ids, what) => ids.length > 0 && h('p.warn', 'No response from ', nodeLinks(ids), `: ${what} are not listed.`);
const none = (silent, text) => h('p.dim', silent.length ? 'The nodes that responded have none.' : text);

const viewRow = v => [
  h('span.nowrap', h('code', v.id)), h('span.nowrap', v.kind), h('bdi', v.owner), age(v.age_ms),
  h('span.nowrap', bytes(Object.values(v.kept_bytes ?? {}).reduce((sum, n) => sum + n, 0))), nodeLinks(Object.keys(v.kept_bytes ?? {})),
  v.ranges.length ? h('div.location', v.ranges.map(r => h('p', range(r))), more(v.range_count - v.ranges.length)) : '–',
];

const openViews = ({views, count: all, silent_nodes: silent}) => [
  views.length ? table(['View', 'Kind', 'Owner', 'Age', 'Keeps', 'Nodes', 'Keys'], views.map(viewRow)) : none(silent, 'None is open.'),
  more(all - views.length),
  unheard(silent, 'the views there'),
  h('p.dim.small', linked('The oldest comes first. A transaction or scan appears after 250 ms. `shardctl views close VIEW` ends one, and frees the space that it keeps.')),
];

const lockedKeys = k => h('p', h('span.dim', k.exclusive ? 'exclusive ' : 'shared '), k.is_range ? range(k) : h('code', h('bdi', k.start)));

const lockRow = l => [
  link('s' + l.shard_id),
  [l.state === 'waiting' ? badge('warn', l.operation + ' waits') : badge('busy', l.state), !l.leader && [' ', badge('dim', 'may be out of date')],
    l.state === 'waiting' && l.transaction_id && h('p.dim.nowrap', 'in ', h('code', l.transaction_id))],
  age(l.age_ms), h('span.nowrap', h('code', l.batch_id || '–')), l.coordinator ? link('n' + l.coordinator) : '–', h('bdi', l.client || '–'),
  h('div.location', l.keys.map(lockedKeys), more(l.more_keys)),
];

const lockList = ({locks, truncated, unreachable_nodes: silent}) => [
  locks.length ? table(['Shard', 'State', 'For', 'Holder', 'Coordinator', 'Client', 'Keys'], locks.map(lockRow))
    : none(silent, 'No key is locked, and no request is waiting.'),
  truncated && h('p.dim', 'There are more locks than these oldest ones.'),
  unheard(silent, 'the locks of the shards with a leader there'),
  h('p.dim.small', linked('The holder is a batch or a transaction. `shardctl locks` shows the same, also for one shard or key.')),
];

export const transactionsPage = () => loaded(state.views.transactions, view => [
  card('Open transactions and snapshots', loaded(view.open, openViews)),
  card('Locks, and the requests that wait for them', loaded(view.locks, lockList)),
]);
