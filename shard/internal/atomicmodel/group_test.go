package atomicmodel

// Group commit (T14). Any batches may share a commit here, because the counter that they have in common only gives them a reason to.

// sessionStep returns the step by which a Prepare stands for a session.
func sessionStep(key int, s session) step { return step{kind: member, keys: only(key), session: s} }

// anchor returns the key whose shard has the session record of a write.
func (o *op) anchor() int {
	if o.anchored {
		return o.steps.writes().first()
	}
	return o.steps.keys().first()
}

// joinGroup puts a batch into the line of its node. The first one in the line runs the group.
func joinGroup(p *process, batch *request) {
	w, n := p.w, p.node
	n.line = append(n.line, batch)
	if len(n.line) > 1 {
		return
	}
	p.sleep(w.upTo(40))
	alone := func(m *request, unsure bool) {
		w.spawn(n, func(p *process) {
			c := newCoordinator(p, m)
			c.unsure = unsure && w.has(t14Unsure)
			c.run()
		})
	}
	group := &request{op: op{write: &write{}}}
	var members []*request
	for _, m := range n.line {
		if group.steps.blocks(w, m.steps) && w.has(t14Apart) {
			alone(m, false)
			continue
		}
		key := m.anchor()
		if !w.has(t14Anchor) {
			key = m.steps.keys().end() - 1
		}
		members = append(members, m)
		group.steps = append(append(group.steps, sessionStep(key, m.session)), m.steps...)
		group.write.members = append(group.write.members, m.write)
	}
	n.line = nil
	c := newCoordinator(p, group)
	a := c.attempts()
	if a.outcome == attemptCommitted && len(members) > 1 {
		w.seen["group commit"]++
	}
	for _, m := range members {
		if a.outcome == attemptCommitted || a.outcome == attemptUndecided {
			m.reply(a.response)
		} else {
			alone(m, c.unsure)
		}
	}
	c.setDeadline(resolveTime)
	c.release(a)
}
