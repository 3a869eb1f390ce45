// The page of the keyspaces.

import {badge, bytes, card, h, link, linked, loaded, table} from './dom.js';
import {state} from './state.js';

const units = [['d', 86400e3], ['h', 3600e3], ['m', 60e3], ['s', 1e3], ['ms', 1]];

function age(ms) {
  const [unit, size] = units.find(([, size]) => ms % size === 0);
  return ms ? ms / size + unit : 'none';
}

const quota = k => k.quota_bytes ? `${bytes(k.quota_bytes)} (${Math.floor(100 * k.bytes / k.quota_bytes)} % used)` : 'none';

// A keyspace without a revision has no head, so it has no figures either.
const row = k => [k.name, badge(k.problem ? 'bad' : 'good', k.state),
  ...k.revision ? [String(k.revision), bytes(k.bytes), quota(k), age(k.history_age_ms)] : ['-', '-', '-', '-'],
  k.sequencer_node ? link('n' + k.sequencer_node) : '-'];

export function keyspacesPage() {
  if (!state.session.admin) return h('p.card.dim', 'Only admins may see keyspaces.');
  return loaded(state.views.keyspaces, ({keyspaces}) => !keyspaces.length
    ? h('p.card.dim', linked("No keyspaces yet. A keyspace serves etcd's API, and `shardctl keyspace create NAME` creates one."))
    : card('Keyspaces', table(['Name', 'State', 'Revision', 'Size', 'Quota', 'History age', 'Sequencer'], keyspaces.map(row)),
      keyspaces.map(k => k.problem && h('p.bad', linked(k.problem)))));
}
