// What the page knows of the cluster, and what has changed in it.

const empty = () => ({
  session: null,
  views: {},         // the last event of each view
  nodes: new Map(),  // by id, without removed ones; it outlasts an error of its view
  shards: new Map(), // by id, in key order; likewise
  activity: [],      // {time, text}, newest first
  effects: [],       // {shard, from, to} that the map has not shown yet
  detail: null,      // the view of the open shard or node
  lost: '',          // why there is no connection
});

export const state = empty();
export const forget = () => Object.assign(state, empty());

const maxActivity = 100;

function note(text) {
  state.activity.unshift({time: Date.now(), text});
  state.activity.length = Math.min(state.activity.length, maxActivity);
}

export const isDown = id => state.nodes.size > 0 && !state.nodes.get(id)?.alive;

// trouble says what is wrong with a shard, '' if nothing is.
export const trouble = shard => !shard.leader || isDown(shard.leader) ? 'no leader' : shard.nodes.some(isDown) ? 'replica down' : '';

export function receive(name, data) {
  state.views[name] = data;
  if (data.code) return;
  if (name === 'nodes') receiveNodes(data.nodes);
  if (name === 'shards') receiveShards(data);
}

function receiveNodes(nodes) {
  const before = state.nodes;
  state.nodes = new Map(nodes.filter(n => n.commission !== 'removed').map(n => [n.node_id, n]));
  if (!before.size) return;
  for (const [id, node] of state.nodes) {
    if (!before.has(id)) note(`n${id} joined`);
    else if (before.get(id).alive !== node.alive) note(`n${id} is ${node.alive ? 'up again' : 'down'}`);
  }
}

function receiveShards({shards, order, busiest, next}) {
  const before = state.shards, changed = new Map(shards.map(s => [s.shard_id, s]));
  state.shards = new Map((order ?? [...before.keys()]).map(id => [id, changed.get(id) ?? before.get(id)]));
  const leaders = [];
  for (const shard of shards) {
    const old = before.get(shard.shard_id);
    if (!old) continue;
    noteReplicas(old, shard);
    if (shard.leader && shard.leader !== old.leader) leaders.push(`s${shard.shard_id} is led by n${shard.leader}`);
  }
  if (leaders.length > 3) note(`${leaders.length} shards have a new leader`);
  else leaders.forEach(note);
  if (!order || busiest) return;
  for (const [shard, left] of missingIn(before, state.shards, next)) {
    note(`s${shard.shard_id} split from s${left.shard_id}`);
    for (const to of shard.nodes) state.effects.push({shard: shard.shard_id, to, source: left.shard_id, from: to});
  }
  for (const [shard, left] of missingIn(state.shards, before, next)) {
    note(`s${shard.shard_id} merged into s${left.shard_id}`);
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

// A move adds a replica first and removes one later, so a shard remembers its newest replica until then.
function noteReplicas(old, shard) {
  const id = shard.shard_id;
  const added = shard.nodes.filter(n => !old.nodes.includes(n)), removed = old.nodes.filter(n => !shard.nodes.includes(n));
  shard.newest = added[0] ?? old.newest;
  for (const to of added) {
    state.effects.push({shard: id, to, from: removed[0] ?? shard.leader});
    if (!removed.length) note(`s${id} gets a replica on n${to}`);
  }
  for (const from of removed) {
    const to = shard.newest;
    shard.newest = undefined;
    if (!shard.nodes.includes(to)) note(`s${id} removed its replica on n${from}`);
    else note(isDown(from) ? `s${id} healed: n${to} replaces n${from}` : `s${id} moved from n${from} to n${to}`);
  }
}
