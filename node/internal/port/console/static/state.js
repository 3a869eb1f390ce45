// What the page knows of the cluster, and which changes the map has yet to animate.

const empty = () => ({
  session: null,
  views: {},         // the last event of each view; in an outage also the last content, and since when it lasts
  nodes: new Map(),  // by id, without removed ones; it outlasts an error of its view
  shards: new Map(), // by id, in key order; likewise
  effects: [],       // {shard, from, to} that the map has not shown yet
  detail: null,      // the view of the open shard, node or key
  lost: '',          // why there is no connection
});

export const state = empty();
export const forget = () => Object.assign(state, empty());

// isStale says that a view has failed, so that the page shows at most what it knew before.
export const isStale = name => Boolean(state.views[name]?.code);

const failsToAnswer = where => state.views.health?.silent?.has(where);
export const lacksMetaLeader = () => failsToAnswer('cluster');

// The list of nodes comes from the meta leader. Without one, the checks still say which nodes respond.
export function isDown(id) {
  if (isStale('nodes') && state.views.health?.checks) return failsToAnswer('n' + id);
  return state.nodes.size > 0 && !state.nodes.get(id)?.alive;
}

// A new meta leader knows nothing about a node until that reports, even if it responds.
export const hasReported = node => Boolean(node.versions || node.disk_bytes || node.disk_free_bytes);

// liveVoters counts the voters of a shard. During a membership change, it counts those of the configuration that is worse off.
export function liveVoters({nodes, learners = [], incoming = [], outgoing = []}) {
  const [older, newer] = [incoming, outgoing].map(others => {
    const voters = nodes.filter(n => !learners.includes(n) && !others.includes(n));
    return {up: voters.filter(n => !isDown(n)).length, all: voters.length};
  });
  return 2 * older.up - older.all <= 2 * newer.up - newer.all ? older : newer;
}

// troubles has what may be wrong with a shard, the worst first.
export const troubles = ['no quorum', 'no leader', 'replica down'];

// trouble says what is wrong with a shard, '' if nothing is. An outdated row says nothing about the leader.
export function trouble(shard) {
  const lacksLeader = !isStale('shards') && (!shard.leader || isDown(shard.leader));
  if (!shard.nodes.some(isDown)) return lacksLeader ? 'no leader' : '';
  const {up, all} = liveVoters(shard);
  return 2 * up <= all ? 'no quorum' : lacksLeader ? 'no leader' : 'replica down';
}

// An outage passes, unlike a denial or a bad parameter.
export const isOutage = view => ['Unavailable', 'DeadlineExceeded'].includes(view.code);

export function receive(name, data) {
  const before = state.views[name];
  state.views[name] = isOutage(data) ? {...data, last: before?.code ? before.last : before, since: before?.since ?? Date.now()} : data;
  if (data.code) return;
  if (name === 'health') data.silent = new Set(data.checks.filter(c => c.name === 'answers' && !c.ok).map(c => c.where));
  if (name === 'nodes') state.nodes = new Map(data.nodes.filter(n => n.commission !== 'removed').map(n => [n.node_id, n]));
  if (name === 'shards') receiveShards(data);
}

function receiveShards({shards, order, busiest, next}) {
  const before = state.shards, changed = new Map(shards.map(s => [s.shard_id, s]));
  state.shards = new Map((order ?? [...before.keys()]).map(id => [id, changed.get(id) ?? before.get(id)]));
  for (const shard of shards) {
    const old = before.get(shard.shard_id)?.nodes ?? shard.nodes, from = old.find(n => !shard.nodes.includes(n)) ?? shard.leader;
    for (const to of shard.nodes) if (!old.includes(to)) state.effects.push({shard: shard.shard_id, to, from});
  }
  if (!order || busiest) return;
  for (const [shard, left] of missingIn(before, state.shards, next)) {
    for (const to of shard.nodes) state.effects.push({shard: shard.shard_id, to, source: left.shard_id, from: to});
  }
  for (const [, left] of missingIn(state.shards, before, next)) {
    for (const to of left.nodes) state.effects.push({shard: left.shard_id, to});
  }
}

// missingIn yields the shards that others lacks, each with the nearest one to its left that both have. At the end of a page
// shards come and go without a split or a merge, and then that neighbour keeps its end.
function* missingIn(others, shards, paged) {
  let left;
  for (const [id, shard] of shards) {
    if (others.has(id)) left = shard;
    else if (left && (!paged || left.end !== others.get(left.shard_id).end)) yield [shard, left];
  }
}
