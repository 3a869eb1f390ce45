// The page of the jobs and the placement driver.

import {actionButton} from './actions.js';
import {badge, card, clock, count, duration, h, linked, loaded, plural, table} from './dom.js';
import {state} from './state.js';
import {steps, tone} from './steps.js';

function jobCard(job) {
  const {spec} = job, id = 'j' + job.job_id, more = job.key_count - spec.keys.length;
  const title = [id, spec.kind, spec.shard_id && 's' + spec.shard_id,
    spec.from_node && (spec.shard_id ? 'from n' : 'n') + spec.from_node, spec.to_node && 'to n' + spec.to_node];
  const took = job.ended_unix_ms && `took ${((job.ended_unix_ms - job.started_unix_ms) / 1000).toFixed(1)} s`;
  return h('section.card.stack.job', {id},
    h('div.row', h('h2', linked(title.filter(Boolean).join(' '))), badge(tone(job.state), job.state),
      h('span.dim.small', [spec.asked_by && 'by ' + spec.asked_by, clock(job.started_unix_ms), took].filter(Boolean).join(' · '))),
    spec.keys.length > 0 && h('p', 'at ', h('code', spec.keys.join(' ')), more > 0 && ` and ${count(more)} more`),
    spec.reason && h('p.dim', linked(spec.reason)),
    steps(job),
    [job.error, ...job.findings].map(text => text && h('p.bad', linked(text))),
    job.state === 'running' && h('div.row', actionButton('cancel', {job: id})));
}

// The driver's "short of voters" covers every reason for a new replica: a lost one, a missing learner, and a rule that asks for more
// replicas than there are nodes. The checks tell those apart, so they decide whether it is a problem.
const shortage = 'short of voters', replicaChecks = ['replicas', 'replicas wanted', 'replicas stopped'];

function shortageLine({count: shards}) {
  const checks = state.views.health?.checks?.filter(c => c.where === 'cluster' && replicaChecks.includes(c.name)) ?? [];
  const failed = checks.filter(c => !c.ok), reasons = failed.length ? failed : checks.filter(c => c.name === 'replicas wanted');
  return h('div.row', {id: 'shortage'}, badge(failed.length ? 'warn' : 'dim', `${plural(shards, 'shard')} waiting for a new replica`),
    reasons.map(c => h('span.dim', `The check "${c.name}" ${c.ok ? 'passes' : 'fails'}: `, linked(c.detail), '.')));
}

const driverCard = driver => h('section.card.stack',
  h('div.row', h('h2', 'Placement driver'), badge(tone(driver.state), driver.state), h('span.dim', driver.detail),
    driver.problems.filter(p => p.what !== shortage).map(p => badge('warn', `${count(p.count)} ${p.what}`)),
    h('span.row.end', driver.paused.length > 0 && actionButton('resume', {}), driver.state !== 'paused' && actionButton('pause', {}))),
  driver.problems.filter(p => p.what === shortage).map(shortageLine));

// A transfer of leadership has no job, so only the driver's memory has those that it has tried.
function failedTransfers({recent = []}) {
  const failed = recent.filter(o => o.kind === 'transfer' && o.state === 'failed');
  return failed.length > 0 && card('Leader transfers of the driver that have failed',
    table(['When', 'Transfer', 'Error'], failed.map(o => [h('span.nowrap', duration(o.age_ms) + ' ago'), linked(o.reason), h('span.bad', linked(o.error))])));
}

export function jobsPage() {
  if (!state.session.admin) return h('p.card.dim', 'Only admins may see jobs.');
  return loaded(state.views.jobs, view => [
    loaded(view.driver, driverCard),
    failedTransfers(view.driver),
    view.jobs.length ? h('div.columns', view.jobs.map(jobCard)) : h('p.card.dim', 'No jobs yet. Splits, merges and moves appear here with their steps.'),
  ]);
}
