// The steps of a job or of its plan.

import {bytes, count, h} from './dom.js';

export const tone = name => ({done: 'good', running: 'busy', failed: 'bad', cancelling: 'warn', paused: 'warn'})[name] ?? 'dim';

const marks = {done: '✓', running: '▶', failed: '✗', skipped: '–', waiting: '○'};

export const steps = job => h('ol.steps', job.steps.map(step => {
  const [done, total, format] = step.bytes_total ? [step.bytes_done, step.bytes_total, bytes] : [step.done, step.total, count];
  return h('li.row', h('span.' + tone(step.state), {title: step.state}, marks[step.state]), step.name,
    total > 0 && step.state === 'running' && h('progress', {value: done, max: total}),
    h('span.dim', [total && `${format(done)} of ${format(total)}`, step.bytes_per_second && bytes(step.bytes_per_second) + '/s',
      step.lag && `${count(step.lag)} entries behind`, step.detail].filter(Boolean).join(' · ')));
}));
