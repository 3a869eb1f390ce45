// Buttons, and the dialog that shows an action's shardctl line and plan before it runs.

import {post} from './api.js';
import {$, h, href, labels, nodeTitle, patch} from './dom.js';
import {isDown, state} from './state.js';
import {steps} from './steps.js';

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

export function openAction(name, given) {
  const {actions: {[name]: action}, admin} = state.session, dialog = $('#dialog');
  const missing = [...action.command.matchAll(/\{(\w+)\}/g)].map(match => match[1]).filter(argument => !given[argument]);
  const line = h('code.command'), outcome = h('div.stack', {id: 'outcome', role: 'status'});
  const close = h('button.end', {type: 'button'}, 'Close'), run = h('button.primary', {disabled: !admin}, 'Run');
  const form = h('form.stack', h('h1', action.title), missing.map(argument => field(name, argument, given.shard)), line, outcome, h('div.row', close, run));
  const args = () => ({...given, ...Object.fromEntries(new FormData(form))});
  let latest = 0, typing;

  // send shows the answer, unless a later request has overtaken it.
  async function send(dryRun, show) {
    const turn = ++latest;
    const content = await post('action', {action: name, args: args(), dry_run: dryRun}).then(show, error => {
      if (!dryRun) run.disabled = false;
      return h('p.bad', error.status || dryRun ? error.message : 'The connection was lost. The action may have run: check before you repeat it.');
    });
    if (turn === latest) patch(outcome, content);
  }
  const showPlan = plan => [plan.job && [h('h3', 'Plan'), steps(plan.job)], plan.blocked?.map(text => h('p.warn', text))];

  form.oninput = () => {
    latest++;
    clearTimeout(typing);
    patch(line, commandLine(action, args()));
    patch(outcome, !admin && h('p.warn', 'Only an admin may run this.'));
    if (admin && action.dry_run && form.checkValidity()) typing = setTimeout(send, 200, true, showPlan);
  };
  form.onsubmit = event => {
    event.preventDefault();
    clearTimeout(typing);
    run.disabled = true;
    send(false, ({job}) => {
      for (const input of form.querySelectorAll('input, select')) input.disabled = true;
      return h('p.good', job ? [`Job j${job.job_id} is ${job.state}. `, h('a', {href: href({page: 'jobs', open: ''})}, 'See its steps')] : 'Done.');
    });
  };
  close.onclick = () => dialog.close();
  dialog.replaceChildren(form);
  form.oninput();
  dialog.showModal();
}
