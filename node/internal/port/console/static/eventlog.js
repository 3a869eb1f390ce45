// The list of events, which the cluster keeps in the meta shard.

import {clock, h, href, lastLoaded, linked, route, tabs} from './dom.js';
import {state} from './state.js';

const someEvents = 100, allEvents = 1000;

export const eventsQuery = () => ({limit: route().all ? allEvents : someEvents, topic: route().topic ?? ''});

// A detail may quote a key or a URL, so it gets no links.
const item = e => h('li', h('time.dim', {title: new Date(e.unix_ms).toString()}, clock(e.unix_ms)),
  h('div', h('span' + (e.warning ? '.bad' : ''), linked(e.summary)),
    e.key && [/ keys$/.test(e.summary) ? ', from ' : ' at ', h('code', h('bdi', e.key))], e.detail && h('span.dim', ' · ', h('bdi', e.detail))));

export const eventList = log => log.events.length ? h('ol.events', log.events.map(item)) : h('p.dim', 'No events yet.');

export function eventsPage() {
  const topics = {'': 'All', nodes: 'Nodes', shards: 'Shards', cluster: 'Cluster', ...state.session.admin && {backups: 'Backups'}};
  return h('section.card.stack', h('div.row', h('h2', 'Events, newest first'), h('nav.end', tabs('topic', eventsQuery().topic, topics))),
    lastLoaded(state.views.eventlog, log => [
      eventList(log), !route().all && log.events.length === someEvents && h('a', {href: href({all: 1})}, 'Show older events'),
    ]));
}
