// The verdict above every page, and the page of all checks.

import {badge, count, h, href, linked, loaded, nodeTitle, plural, table} from './dom.js';
import {state} from './state.js';

const maxReasons = 4;

const capitalized = text => text[0].toUpperCase() + text.slice(1);

// verdict returns its tone, its title, its reasons and its mark. Without a connection the last verdict counts for nothing.
export function verdict() {
  const health = state.views.health;
  if (state.lost) return ['warn', 'No connection to this node', [`${state.lost}. Reconnecting. The data on this page may be out of date.`, otherConsoles()]];
  if (!health) return ['dim', 'Checking…', ['Checking every node.']];
  if (health.code) return ['warn', 'Health is unknown', [health.error]];
  const isHealthy = health.verdict === 'healthy', all = plural(health.check_count, 'check');
  // What does not answer is the likely cause of the rest.
  const rank = c => c.name === 'answers' ? 0 : c.where === 'cluster' ? 1 : 2;
  const listed = health.checks.filter(c => health.ok ? c.result === 'warn' : !c.ok).sort((a, b) => rank(a) - rank(b));
  const limits = health.checks.filter(c => c.result === 'exposed').map(c => h('span.warn', capitalized(c.detail) + '.'));
  if (isHealthy && !listed.length) return ['good', 'Healthy', [`All ${all} pass: every node responds, and every shard accepts writes.`, ...limits], '✓'];
  const reasons = listed.slice(0, maxReasons).map(c => [h('b', linked(c.where)), h('span.dim', ` ${c.name}: `), linked(c.detail)]);
  if (listed.length > maxReasons) reasons.push(h('a', {href: href({page: 'health'})}, `and ${listed.length - maxReasons} more`));
  if (isHealthy) return ['warn', 'Healthy, with ' + plural(listed.length, 'warning'), [`No check fails, but ${listed.length} of ${all} warned:`, ...reasons, ...limits], '!'];
  const summary = `${capitalized(health.why)}. ${listed.length} of ${all} ${health.ok ? 'warned' : 'failed'}:`;
  return [health.verdict === 'degraded but safe' ? 'warn' : 'bad', capitalized(health.verdict), [summary, ...reasons], '!'];
}

function otherConsoles() {
  const others = [...state.nodes.values()].filter(n => n.alive && n.http_address && n.node_id !== state.session.node.node_id).slice(0, 5);
  return others.length > 0 && ['Other nodes:', others.map(n => [' ', h('a', {href: `//${n.http_address}/console/`}, nodeTitle(n))])];
}

export const verdictCard = (tone, title, reasons, mark = '?') => h('section.card.verdict.' + tone,
  h('span.mark', {'aria-hidden': true}, mark), h('div', h('h1', title), h('ul', reasons.map(r => h('li', r)))));

// The results of a check with their tones, the worst first.
const tones = {bad: 'bad', warn: 'warn', exposed: 'warn', unchecked: 'dim', ok: 'good'}, results = Object.keys(tones);

export const checkTable = checks => table(null, results.flatMap(result => checks.filter(c => c.result === result)
  .map(c => [c.name, badge(tones[result], result), c.detail !== 'ok' && linked(c.detail)])));

function checksCard(where, checks, unfolds) {
  const node = state.nodes.get(Number(where.slice(1))), number = result => checks.filter(c => c.result === result).length;
  return h('details.card', {id: 'checks-' + where, open: (number('ok') < checks.length && unfolds) || where === 'cluster'},
    h('summary', h('b', node ? nodeTitle(node) : where), results.filter(number).map(r => [' ', badge(tones[r], `${number(r)} ${r}`)])), checkTable(checks));
}

// A large cluster sends only the checks of the cluster, and those of nodes that fail or warn.
export const healthPage = () => loaded(state.views.health, health => {
  const places = [...new Set(['cluster', ...health.checks.map(c => c.where)])], omitted = health.check_count - health.checks.length;
  return [
    places.map((where, i) => checksCard(where, health.checks.filter(c => c.where === where), omitted === 0 || i <= maxReasons)),
    omitted > 0 && h('p.dim', linked(`The other ${count(omitted)} checks pass. \`shardctl health --all\` lists them.`)),
  ];
});
