// The page of the backups and their schedules.

import {badge, bytes, card, clock, count, duration, h, linked, loaded, plural, range, table} from './dom.js';
import {state} from './state.js';

const tones = {done: 'good', failed: 'bad', failing: 'bad', running: 'busy', finishing: 'busy', cancelling: 'warn'};
const ended = job => ['done', 'failed', 'cancelled'].includes(job.state);

const nowrap = (...content) => h('span.nowrap', content);
const target = t => h('div.location', h('code', t.url), (t.start || t.end) && h('p.dim', 'keys ', range(t)));
const failure = (what, text) => text && h('p.bad', h('b', what + ': '), text);

const advice = () => [
  h('p', linked('Start all nodes with the `--backup-s3-*` settings, or with a shared `--backup-dir`. Then create a schedule, or take one backup now:')),
  h('code.command', "shardctl backup schedule set nightly s3://BUCKET/PATH --cron '0 3 * * *' --keep 14"),
  h('code.command', 'shardctl backup create s3://BUCKET/PATH'),
];

function archiveCard(a, ago) {
  return card(a.state === 'starting' ? 'The archive is waiting for its first backup' : `The newest restore point is ${ago(a.restore_point_unix_ms)} old`,
    h('p.dim', 'The nodes copy all changes to ', h('code', a.url), '. ', linked('`shardctl backup list URL` shows the times that can be restored.')),
    failure('Error', a.error));
}

function standbyCard(s, ago) {
  const point = s.restore_point_unix_ms;
  if (s.state === 'promoted') return card('This cluster was a standby', h('p.dim', 'It followed ', h('code', s.url), point > 0 && ` up to ${clock(point)}`, '.'));
  return card(point ? `This standby is ${ago(point)} behind its source` : 'This standby has not reached a restore point yet',
    h('p.dim', 'It follows ', h('code', s.url), '. ', linked('It rejects writes until `shardctl backup promote`.')),
    failure('Error', s.error));
}

const hasAllKeys = t => !t.start && !t.end;

const sameTarget = (a, b) => a.url === b.url && a.start === b.start && a.end === b.end;
const checked = (b, ago) => b.checked_unix_ms ? ago(b.checked_unix_ms) + ' ago' : 'not yet';
const problem = b => h('div.problem', h('p.bad', h('code', b.url), ': ', linked(b.problem), '.'), b.error && h('p.dim', b.error));

function headline({newest, stored, last_good_unix_ms: good}, ago) {
  if (newest) return newest.error ? 'The newest backup of all keys cannot be checked' : `The newest backup of all keys is ${ago(good)} old`;
  const locations = stored.filter(hasAllKeys);
  if (locations.some(b => !b.checked_unix_ms)) return 'The storage has not been checked yet';
  return locations.length ? 'The storage has no backup of all keys' : 'This cluster knows of no backup of all keys';
}

// summary names only a backup from which all keys can be restored, and which the meta leader has found in the storage.
function summary(view, ago) {
  const {jobs, schedules, standby, newest, stored, last_good_unix_ms: good} = view;
  if (!jobs.length && !schedules.length && standby && standby.state !== 'promoted') return null;
  if (!jobs.length && !schedules.length) return card('This cluster has taken no backups', advice());
  const later = jobs.filter(j => j.state === 'done' && !j.deletes && j.moment_unix_ms > good);
  const deleted = later.find(j => j.deleted && hasAllKeys(j)), partial = later.find(j => !j.deleted && !hasAllKeys(j));
  return card(headline(view, ago),
    h('p.dim', newest ? [h('code', newest.id), ' at ', h('code', newest.url), ` has the data as of ${clock(good)}. It was last seen in the storage ${checked(newest, ago)}. `,
      linked('`shardctl backup verify` also reads its files.')] : linked('`shardctl backup list URL` shows what any location has.')),
    stored.filter(b => b.problem).map(problem),
    deleted && h('p.warn', 'The backup ', h('code', deleted.id), ' was deleted.'),
    partial && h('p.dim', 'The job ', h('code', partial.id), ` of ${ago(partial.moment_unix_ms)} ago has backed up only the keys `, range(partial), '.'),
    !schedules.some(hasAllKeys) && [h('p.warn', 'No schedule takes backups of all keys.'), advice()[1]]);
}

function scheduleBadge(s, stored) {
  if (s.last_error) return badge('bad', 'error');
  if (stored?.missing) return badge('bad', 'backup missing');
  if (!stored) return badge('dim', s.last_good_unix_ms ? 'unchecked' : 'waiting');
  if (stored.error || !stored.checked_unix_ms) return badge('warn', 'unchecked');
  return stored.id ? badge('good', 'ok') : badge('warn', 'no backup');
}

function scheduleRow(s, stored, ago, now) {
  return [
    nowrap(s.name), scheduleBadge(s, stored),
    nowrap(h('code', s.cron), s.incremental && h('span.dim', ' incremental')),
    nowrap([s.keep && 'newest ' + s.keep, s.keep_ms && duration(s.keep_ms)].filter(Boolean).join(', ') || 'all'),
    nowrap(s.last_good_unix_ms ? ago(s.last_good_unix_ms) + ' ago' : 'none'), nowrap(stored ? checked(stored, ago) : '–'),
    nowrap(s.next_unix_ms > now ? 'in ' + duration(s.next_unix_ms - now) : 'due'), target(s),
  ];
}

const jobRow = (j, stored, ago, now) => [
  nowrap(h('code', j.deletes || j.id)),
  j.deleted ? badge('dim', 'deleted') : stored.some(b => b.missing === j.id) ? badge('bad', 'missing') : badge(tones[j.state] ?? 'dim', j.state),
  j.deletes ? 'deletion' : j.base ? 'incremental' : j.state !== 'done' ? '–' : hasAllKeys(j) ? 'full' : 'key range', nowrap(j.schedule || '–'),
  nowrap(j.started_unix_ms ? ago(j.started_unix_ms) + ' ago' : '–'),
  nowrap(j.started_unix_ms ? duration((j.ended_unix_ms || now) - j.started_unix_ms) : '–'),
  !ended(j) && j.shards ? nowrap(h('progress', {value: j.shards_done, max: j.shards}), ` ${count(j.shards_done)} of ${plural(j.shards, 'shard')}`)
    : j.state === 'done' && !j.deletes ? nowrap(bytes(j.bytes), h('span.dim', ` · ${plural(j.rows, 'row')} · ${bytes(j.written_bytes)} written`)) : '–',
  target(j),
];

export function backupsPage() {
  if (!state.session.admin) return h('p.card.dim', 'Only admins may see backups.');
  return loaded(state.views.backups, view => {
    const now = view.now_unix_ms, ago = ms => duration(now - ms);
    return [
      view.standby && standbyCard(view.standby, ago),
      view.archive && archiveCard(view.archive, ago),
      summary(view, ago),
      view.schedules.length > 0 && card('Schedules',
        table(['Name', 'State', 'When (UTC)', 'Keeps', 'Last backup', 'Checked', 'Next', 'Location'],
          view.schedules.map(s => scheduleRow(s, view.stored.find(b => sameTarget(b, s)), ago, now))),
        view.schedules.map(s => failure(s.name, s.last_error))),
      view.jobs.length > 0 && card('Recent jobs',
        table(['Backup', 'State', 'Kind', 'Schedule', 'Started', 'Took', 'Size', 'Location'], view.jobs.map(j => jobRow(j, view.stored, ago, now))),
        view.jobs.map(j => failure(j.deletes || j.id, j.error)),
        h('p.dim.small', linked('A job that is done says nothing about the storage. `shardctl backup list URL` shows which backups a location still has.'))),
    ];
  });
}
