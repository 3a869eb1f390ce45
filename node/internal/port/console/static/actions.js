// Buttons, and the dialog that shows an action's shardctl line and plan before it runs, and afterwards how it has ended.

import {get, post} from './api.js';
import {$, h, href, labels, linked, nodeTitle, patch} from './dom.js';
import {isDown, state} from './state.js';
import {steps, tone} from './steps.js';

const shellWord = text => /^[\w./:,@%+-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
const commandLine = (action, args) => action.command.replace(/\{(\w+)\}/g, (_, name) => args[name] ? shellWord(args[name]) : '…');

export function actionButton(name, args) {
  const action = state.session.actions[name];
  return h('button.action', {'data-action': name, 'data-args': JSON.stringify(args)}, action.title, h('code', commandLine(action, args)));
}

// field asks for an argument, and offers only the nodes that make sense for it.
function field(name, argument, shardID) {
  if (argument === 'key') return h('label', 'Key, as text or quoted like "a\\x00"', h('input', {name: argument, required: true, autocomplete: 'off'}));
  const described = state.detail?.describe?.shard, row = state.shards.get(Number(shardID.slice(1)));
  const members = row?.nodes ?? described.replicas.map(r => r.node_id), {leader} = row ?? described;
  const fits = id => argument === 'from' ? members.includes(id)
    : !isDown(id) && (name === 'transfer-leader' ? members.includes(id) && id !== leader : !members.includes(id));
  const options = [...state.nodes.values()].filter(n => fits(n.node_id)).map(n => h('option', {value: 'n' + n.node_id}, `${nodeTitle(n)} ${labels(n)}`));
  return h('label', argument === 'from' ? 'From' : 'To',
    h('select', {name: argument, required: true}, options.length ? options : h('option', {value: ''}, 'No eligible node')));
}

const pollMs = 1000;
const hasEnded = job => ['done', 'failed', 'cancelled'].includes(job.state);

const warningsOf = response => [...response.warnings, ...response.blocked ?? []]
  .map(text => h('p.warning.warn', linked(text.replace(/^warning:/, 'Warning:'))));

function progress(job) {
  const hasFindings = job.findings.length > 0;
  return [
    h('p.' + (hasFindings ? 'bad' : tone(job.state)), `Job j${job.job_id} ${job.state === 'failed' ? 'has' : 'is'} ${job.state}`,
      hasFindings && ', and has found problems', '. ', h('a', {href: href({page: 'jobs', open: ''})}, 'All jobs')),
    steps(job),
    [job.error, ...job.findings].map(text => text && h('p.bad', linked(text))),
  ];
}

// follow shows a job until it has ended, or until its dialog is closed or replaced.
async function follow(job, outcome) {
  const isShown = () => outcome.isConnected && $('#dialog').open, id = 'j' + job.job_id;
  patch(outcome, progress(job));
  while (!hasEnded(job)) {
    await new Promise(resolve => setTimeout(resolve, pollMs));
    if (!isShown()) return;
    if (document.hidden) continue;
    try {
      job = await get('job?id=' + id, AbortSignal.timeout(10 * pollMs));
      patch(outcome, progress(job));
    } catch (error) {
      patch(outcome, h('p.warn', `The state of job ${id} is unknown: ${error.status ? error.message : 'the node does not respond'}.`));
      if ([401, 403, 404].includes(error.status)) return;
    }
  }
}

const result = (args, {from_node: from, to_node: to}) => !to ? 'Done.'
  : from === to ? `Done: n${to} leads ${args.shard}.` : `Done: the leadership of ${args.shard} has moved from n${from} to n${to}.`;

// Only a refusal proves that an action has not run.
function failure(error, dryRun) {
  const cause = error.status ? error.message : 'The connection was lost.', isRefusal = error.status < 500;
  return h('p.bad', cause, !dryRun && !isRefusal && h('p', 'The action may have run: check before you repeat it.'));
}

export function openAction(name, given) {
  const {actions: {[name]: action}, admin} = state.session, dialog = $('#dialog');
  const missing = [...action.command.matchAll(/\{(\w+)\}/g)].map(match => match[1]).filter(argument => !given[argument]);
  const line = h('code.command'), outcome = h('div.stack', {id: 'outcome', role: 'status'});
  const warnings = h('div.stack', {id: 'warnings', role: 'alert'});
  const close = h('button.end', {type: 'button'}, 'Close'), run = h('button.primary', 'Run');
  const form = h('form.stack', h('h1', action.title), missing.map(argument => field(name, argument, given.shard)), line, warnings, outcome, h('div.row', close, run));
  const args = () => ({...given, ...Object.fromEntries(new FormData(form))});
  let latest = 0, typing;

  // send shows the response, unless a later request has overtaken it.
  async function send(dryRun, show) {
    const turn = ++latest;
    await post('action', {action: name, args: args(), dry_run: dryRun}).then(response => {
      if (turn !== latest) return;
      patch(warnings, warningsOf(response));
      show(response);
    }, error => {
      if (turn !== latest) return;
      run.disabled = false;
      patch(outcome, failure(error, dryRun));
    });
  }

  function showPlan(plan) {
    patch(outcome, plan.job && [h('h3', 'Plan'), steps(plan.job)]);
    run.disabled = false;
  }

  form.oninput = () => {
    latest++;
    clearTimeout(typing);
    patch(line, commandLine(action, args()));
    const plans = admin && action.dry_run && form.checkValidity();
    run.disabled = !admin || plans; // the warnings come with the plan, and must be on the screen first
    patch(warnings);
    patch(outcome, !admin && h('p.warn', 'Only an admin may run this.'), plans && h('p.dim', 'Checking the plan…'));
    if (plans) typing = setTimeout(send, 200, true, showPlan);
  };
  form.onsubmit = event => {
    event.preventDefault();
    clearTimeout(typing);
    run.disabled = true;
    patch(outcome, h('p.dim', 'Waiting for the node…'));
    send(false, response => {
      for (const input of form.querySelectorAll('input, select')) input.disabled = true;
      if (response.job) follow(response.job, outcome);
      else patch(outcome, h('p.good', result(given, response)));
    });
  };
  close.onclick = () => dialog.close();
  dialog.replaceChildren(form);
  form.oninput();
  dialog.showModal();
}
