package simulator

// edit replaces a piece of product code. file is relative to the repository root, and old occurs exactly once in it.
type edit struct{ file, old, new string }

// removedRule describes the product without one of its safety rules.
type removedRule struct {
	code  string // of a RULES.md, such as "R1", or a name without spaces
	what  string // one sentence: what the product does without the rule
	edits []edit
	// byMishap says that the negative seeds find it (drill_test.go).
	byMishap bool
	// inKeyspace says that only seeds with a keyspace find it.
	inKeyspace bool
	// inFleet says that the seeds of fleets find it (fleet_test.go).
	inFleet bool
	// inCopies says that the seeds of clones and old volumes find it (copies_test.go).
	inCopies bool
	// inSkews says that it needs the dense transactions of the seeds in skews_test.go.
	inSkews bool
	// inClocks says that the seeds with one wrong clock find it (clocks_test.go).
	inClocks bool
}

// removedRules returns the safety rules whose removal the simulator has to find, one at a time.
func removedRules() []removedRule {
	return []removedRule{
		{
			code: "join-addresses-are-witnesses", inCopies: true,
			what: "A node asks only the peers that its directory knows.",
			edits: []edit{
				{"node/internal/cluster/membership/witnesses.go", "for _, addr := range r.join {", "for _, addr := range r.join[:0] {"},
			},
		},
		{
			code: "one-acceptance-is-not-enough", inCopies: true,
			what: "A copy that was cut off exchanges Raft messages with the first peer that accepts it.",
			edits: []edit{
				{"node/internal/cluster/membership/rollback.go", "r.mu.verified[s] = true", "r.mu.verified[s] = true; r.witnessed.Store(true)"},
			},
		},
		{
			code: "R1",
			what: "Replicas acknowledge, commit and apply Raft entries before they have synced them.",
			edits: []edit{
				{"shard/internal/overlap/overlap.go", "return d.syncs == 0 || index <= d.durable", "return true"},
			},
		},
		{
			code: "D2",
			what: "A running store records a checkpoint before its batches are in tables, so the replay after a crash skips them.",
			edits: []edit{
				{"engine/internal/wal/checkpoint.go", "c.mu.pending[done].seq <= c.flushedSeq.Load()", "(!c.cfg.State.IsClosing() || c.mu.pending[done].seq <= c.flushedSeq.Load())"},
			},
		},
		{
			code: "D3",
			what: "A store starts although its manifest has lost edits that were synced.",
			edits: []edit{
				{"engine/internal/precheck/precheck.go", "s.Manifest.Reaches(s.Seen.Manifest); err != nil", "s.Manifest.Reaches(s.Seen.Manifest); false"},
			},
		},
		{
			code: "D4",
			what: "An orderly stop takes no checkpoint, so the next start needs the write-ahead log.",
			edits: []edit{
				{"engine/engine.go", "e.checkpoints.Finish()", ""},
			},
		},
		{
			code: "D5",
			what: "A start begins its replay although the disk has no room for it.",
			edits: []edit{
				{"engine/internal/space/reserve.go", "known && have < plan.Need", "false && have < plan.Need"},
			},
		},
		{
			code: "D6",
			what: "Both copies of CHECKPOINT are overwritten by one write.",
			edits: []edit{
				{"engine/internal/wal/checkpoint.go", "{{0, MaxBlock}, {MaxBlock, len(b)}}", "{{0, len(b)}}"},
			},
		},
		{
			code: "D7",
			what: "A checkpoint passes applied states and session records that are not in the memtable, so a crash loses them.",
			edits: []edit{
				{"engine/internal/wal/checkpoint.go", "c.late.DrainAll(); err != nil { // most", "error(nil); err != nil { // most"},
				{"engine/internal/wal/checkpoint.go", "c.late.DrainAll(); err != nil {\n", "error(nil); err != nil {\n"},
			},
		},
		{
			code: "S6",
			what: "A store leaves deleted and overwritten rows to the compactions that later writes cause.",
			edits: []edit{
				{"engine/internal/reclaim/reclaimer.go", "case !l.changed && !l.again && len(l.left) == 0:", "case !p.requested:"},
			},
		},
		{
			code: "S7",
			what: "A read that meets a damaged block of values fails, and nobody hears of the file.",
			edits: []edit{
				{"engine/internal/damage/registry.go", "missing == nil {", "false && missing == nil {"},
			},
		},
		{
			code: "S8",
			what: "A store has no scrub, so damage stays until something reads it.",
			edits: []edit{
				{"engine/upkeep.go", "if e.opts.ScrubInterval > 0 {", "if false {"},
			},
		},
		{
			code: "V3",
			what: "A leader answers reads from its lease although no quorum supports it.",
			edits: []edit{
				{"shard/lead_lease.go", "if need > 0 {", "if false && need > 0 {"},
			},
		},
		{
			code: "V11",
			what: "A leader goes without ticks although its followers lack entries, so a lost append is never sent again.",
			edits: []edit{
				{"shard/pass_steady.go", "if r.commit.Load() < awaited ||", "if false && r.commit.Load() < awaited || false &&"},
				{"shard/pass_quiesce.go", "return st.Commit == last &&", "return true || st.Commit == last &&"},
			},
		},
		{
			code: "T1",
			what: "A merge drops the prepared parts and the locks of the right-hand shard.",
			edits: []edit{
				{"shard/apply/participants.go", "range right.All() {", "range right.All()[:0] {"},
			},
		},
		{
			code: "A1",
			what: "A shard applies a write again although its session has recorded that write or a later one.",
			edits: []edit{
				{"shard/apply/sessions.go", "case s.Sequence == rec.sequence:", "case false && s.Sequence == rec.sequence:"},
				{"shard/apply/sessions.go", "case s.Sequence < rec.sequence:", "case false && s.Sequence < rec.sequence:"},
			},
		},
		{
			code: "A6",
			what: "A shard applies a write again although it has a record of its request id.",
			edits: []edit{
				{"shard/apply/requests.go", "case data == nil:", "case true:"},
			},
		},
		{
			code: "A2",
			what: "A split gives the new shard no session records, so a write that is retried there happens twice.",
			edits: []edit{
				{"engine/internal/batch/boundary.go", "b.copySessions(left, st.Shard, r.Atomic.SessionFloor)", ""},
			},
		},
		{
			code: "T3",
			what: "A shard prepares a part after a Seal has reported it missing, so an aborted batch commits in some shards.",
			edits: []edit{
				{"shard/apply/participants.go", "if asked.ID.Born() <=", "if false && asked.ID.Born() <="},
			},
		},
		{
			code: "T18", inSkews: true,
			what: "A read at a version does not raise the floor, so a later write can get a version up to it.",
			edits: []edit{
				{"shard/internal/isolation/floor.go", "s.floor = max(s.floor, most)", ""},
			},
		},
		{
			code: "T19", inSkews: true,
			what: "A new leader ignores the ceilings of its voters, so it can write below a version that its predecessor has served.",
			edits: []edit{
				{"shard/lead_lease.go", "r.isolation.RaiseFloor(max(m.msg.Index, w.store.recordedCeiling()))", ""},
				{"shard/lead_lease.go", "r.isolation.RaiseFloor(w.store.recordedCeiling())", ""},
			},
		},
		{
			code: "T20", inSkews: true,
			what: "A commit with an intent takes the shard's next version, and not the one at which its reads were checked.",
			edits: []edit{
				{"shard/apply/apply.go", "if op.HasFixedVersion() {\n\t\treturn op.Arg", "if false {\nreturn op.Arg"},
			},
		},
		{
			code: "T22", inSkews: true,
			what: "A coordinator acknowledges a stamped put before the shard of its prefix knows the version.",
			edits: []edit{
				{"node/internal/kv/txn/stamped.go", "if keys == nil {", "if true {"},
			},
		},
		{
			code: "T24", inSkews: true,
			what: "A reader responds although the floors of some nodes are below its version.",
			edits: []edit{
				{"router/version.go", "if c.Version > c.floor &&", "if false &&"},
			},
		},
		{
			code: "T25", inSkews: true,
			what: "A write does not carry the highest version that its client has got.",
			edits: []edit{
				{"router/request.go", "op.After = r.Seen()", ""},
			},
		},
		{
			code: "scan-of-one-state",
			what: "A scan outside of a transaction reads each page from the present rows.",
			edits: []edit{
				{"router/onestate.go", "next, stop := r.pages(", "if o.State == nil {\no.at = nil\n}\nnext, stop := r.pages("},
			},
		},
		{
			code: "gets-of-one-state",
			what: "A MultiGet returns its first results although they hold at no common version.",
			edits: []edit{
				{"router/onestate.go", "if g.Since.Version <= g.Until ||", "if true ||"},
			},
		},
		{
			code: "pages-of-one-state",
			what: "A node ignores the state token of a page.",
			edits: []edit{
				{"node/internal/kv/serve/state.go", "if len(o.GetStateToken()) == 0 {", "if true {"},
			},
		},
		{
			code: "C1",
			what: "A view includes the prepared writes of a batch although another part of that batch is not prepared.",
			edits: []edit{
				{"node/internal/kv/views/batches.go", "return nil\n\t\tdefault:", "default:"},
			},
		},
		{
			code: "E1",
			what: "A replica hides a row that is due by its own clock, before any log entry has removed the row.",
			edits: []edit{
				{
					"shard/read_rows.go", "if f.due.steps != nil {",
					"if f.due.steps != nil && op.Code == wire.OpGet {\nf.out = f.out[:f.start]\nf.endRow(op, engine.ValueHeader{}, s.clock)",
				},
				{"shard/read_rows.go", "return f.due.response(), false", ""},
			},
		},
		{
			code: "E5", inClocks: true,
			what: "A leader expires rows by its own clock.",
			edits: []edit{
				{"node/wiring.go", "Agreed: m.clock, ", ""},
			},
		},
		{
			code: "B5",
			what: "One response of the storage is enough to take a backup for missing.",
			edits: []edit{
				{"backup/storage.go", "Storage: confirmed{s},", "Storage: s,"},
				{"backup/confirmed.go", "ReadManifest(ctx, s, id); !errors", "ReadManifest(ctx, s, id); true || !errors"},
				{"backup/bucket.go", "if foreign {", "if false && foreign {"},
			},
		},
		{
			code: "B6",
			what: "A schedule waits for a time that it has worked out while the clock was ahead.",
			edits: []edit{
				{"backup/backups/backups.go", "c.forgetFuture(r)", ""},
			},
		},
		{
			code: "B7",
			what: "Retention believes a clock that has just jumped.",
			edits: []edit{
				{"internal/clock/ages.go", "return r.Steady >= min(d, Settles)", "return true"},
			},
		},
		{
			code: "H2",
			what: "A node ships a change record although the records between the frontier and that one are missing.",
			edits: []edit{
				{"backup/backups/ship.go", "p.at != r.From ||", "p.at > r.From ||"},
			},
		},
		{
			code: "H3",
			what: "A round is a restore point although an image has taken the frontier beyond its cut.",
			edits: []edit{
				{"backup/backups/round.go", "return p.Value != sh.Stamp", "return p.Value < sh.Stamp"},
			},
		},
		{
			code: "H8",
			what: "A shard applies a write of a replay although it has seen a higher epoch.",
			edits: []edit{
				{"shard/apply/replay.go", "if op.Arg < st.Atomic.ReplayEpoch {", "if false {"},
			},
		},
		{
			code: "H10", byMishap: true,
			what: "A cluster that has just started writes its timeline without asking whether its original still does.",
			edits: []edit{
				{"backup/backups/timeline.go", "case !confirmed && !queried &&", "case false && !queried &&"},
			},
		},
		{
			code: "H11", byMishap: true,
			what: "The timeline that began last counts as the successor of all others.",
			edits: []edit{
				{"backup/lineage.go", "return p, old.Last <= p.Round", "return p, true"},
			},
		},
		{
			code: "H12", byMishap: true,
			what: "The coordinator never compares the catalog with the destination.",
			edits: []edit{
				{"backup/backups/audit.go", "s.audit(ctx, &auditor, a)", ""},
			},
		},
		{
			code: "H13", byMishap: true,
			what: "The backups of all timelines count against one limit.",
			edits: []edit{
				{"backup/backups/prune.go", "present = slices.DeleteFunc(present, func(b *pb.BackupInfo) bool { return h.HasBase(b.Id) })", ""},
			},
		},
		{
			code: "H14", byMishap: true,
			what: "A standby leaves a restore point before it has read the files of the next.",
			edits: []edit{
				{"backup/restore/follow.go", "range f.wanted(files) {", "range files[:0] {"},
			},
		},
		{
			code: "avoided", byMishap: true,
			what: "Each round waits again for a node that has failed at the destination.",
			edits: []edit{
				{"backup/backups/round.go", "r.avoided = r.s.shippers.avoided()", ""},
			},
		},
		{
			code: "seeding", byMishap: true,
			what: "A standby whose command was interrupted looks healthy.",
			edits: []edit{
				{"backup/restore/follow.go", "s.cfg.Clock.Boot()-heardAt > maxSilence:", "s.cfg.Clock.Boot()-heardAt < 0:"},
			},
		},
		{
			code: "N1",
			what: "A node serves a watcher from a history that does not reach back to the watcher's position, and reports no gap.",
			edits: []edit{
				{"node/internal/kv/watch/poll.go", "return p.Value > src.reader.Timestamp", "return false"},
			},
		},
		{
			code: "N6",
			what: "A node takes the cursor of an earlier cluster with the same id for one of its own cluster.",
			edits: []edit{
				{"node/internal/kv/watch/origin.go", "if c.Origin != 0 && c.Origin != b.origin {", "if false {"},
			},
		},
		{
			code: "N7",
			what: "A replica serves a watcher whose position is a stamp that the shard has never had.",
			edits: []edit{
				{"node/internal/kv/watch/poll.go", "src.replica.Timestamp || skipped:", "src.replica.Timestamp || false && skipped:"},
			},
		},
		{
			code: "K1", inKeyspace: true,
			what: "A sequencer writes the head of a keyspace although another sequencer has written it since.",
			edits: []edit{
				{"keyspace/rows/rows.go", "b.Add(wire.Sub{Code: wire.OpCheckVersion, Key: r.HeadKey(), Arg: h.RowVersion})", ""},
				// Without this edit, a full disk would refuse the unconditional head, and that failure would come first.
				{"keyspace/rows/space.go", "case bytes.Equal(s.Key, replaced)", "case table == tableHead, bytes.Equal(s.Key, replaced)"},
			},
		},
		{
			code: "K2", inKeyspace: true,
			what: "A sequencer answers a group without writes although it may have been deposed.",
			edits: []edit{
				{"keyspace/internal/sequencer/commit.go", "if g.batch == nil {", "if g.batch == nil {\nif len(g.served) > 0 {\nreturn nil\n}"},
			},
		},
		{
			code: "K3", inKeyspace: true,
			what: "A sequencer renews a lease although it may have been deposed.",
			edits: []edit{
				{"keyspace/internal/sequencer/renewals.go", "err := s.confirm(s.host.Open, term)", "var err error"},
			},
		},
		{
			code: "K4", inKeyspace: true,
			what: "A read of a keyspace does not check whether the sweep has overtaken it.",
			edits: []edit{
				{"keyspace/internal/reads/reader.go", "v.oldest == 0", "true"},
			},
		},
		{
			code: "K10", inKeyspace: true,
			what: "A node checks reads against the users in its cache, although the head names a later version.",
			edits: []edit{
				{"keyspace/permit.go", "return users.WhileDisabled(c)\n\t}\n\tt, err := k.usersSince(ctx, head.Version)",
					"return users.WhileDisabled(c)\n}\nt, err := k.usersSince(ctx, 1)"},
			},
		},
		{
			code: "K11", inKeyspace: true,
			what: "A shard applies a batch of an indexer although it has seen a higher fencing token.",
			edits: []edit{
				{"shard/apply/apply.go", "if op.Arg < *floor {", "if op.Arg = max(op.Arg, *floor); false {"},
			},
		},
		{
			code: "K12", inKeyspace: true,
			what: "A local replica serves the rows of a keyspace although it lacks writes that have left the log.",
			edits: []edit{
				{"keyspace/internal/tail/shards.go", "return least != 0 && r.Timestamp >= most", "return true"},
			},
		},
		{
			code: "fenced-deletions", inKeyspace: true,
			what: "A range deletion also deletes the rows of the keyspaces that its range contains.",
			edits: []edit{
				{"node/internal/port/rowguard/writes.go", "case s.Span().MeetsKeyspaceRoot():", "case s.Code != wire.OpDeleteRange && s.Span().MeetsKeyspaceRoot():"},
			},
		},
		{
			code: "fenced-reads", inKeyspace: true,
			what: "A scan returns the rows of the keyspaces that its range contains.",
			edits: []edit{
				{"node/internal/port/rowguard/reads.go", "if len(shown) == len(found) {", "if true {"},
			},
		},
		{
			code: "quota", inKeyspace: true,
			what: "A keyspace does not shorten its history near its quota.",
			edits: []edit{
				{"keyspace/internal/sequencer/history.go", "case h.Quota == 0 ||", "case true || h.Quota == 0 ||"},
			},
		},
		{
			code: "upkeep", inKeyspace: true,
			what: "A shard on a full disk refuses the batch that ends a lease.",
			edits: []edit{
				{"keyspace/rows/space.go", "return size, true", "return size, size == 0"},
			},
		},
		{
			code: "alarm", inKeyspace: true,
			what: "A keyspace has no alarm and looks healthy, although a full disk makes it refuse puts.",
			edits: []edit{
				{"keyspace/catalog/space.go", "return i.Full() || i.DiskFull", "return i.Full()"},
			},
		},
		{
			code: "renewals", inKeyspace: true,
			what: "The renewal of a long lease holds up the other renewals on its stream.",
			edits: []edit{
				{"node/internal/port/etcdapi/renewals.go", "orderTimeout = 250 * time.Millisecond", "orderTimeout = time.Hour"},
			},
		},
		{
			code: "stalls", inKeyspace: true,
			what: "The time for which a node was frozen uses up the leases.",
			edits: []edit{
				{"keyspace/internal/sequencer/stalls.go", "c.stalled += boot - c.due", ""},
			},
		},
		{
			code: "timeline", inKeyspace: true,
			what: "A keyspace takes the age of a revision from the wall clock.",
			edits: []edit{
				{"keyspace/internal/sequencer/history.go", "c := s.host.Clock", "c := wallOnly{s.host.Clock}"},
				{
					"keyspace/internal/sequencer/history.go", "type history struct {",
					"type wallOnly struct{ clock.Clock }\n" +
						"func (c wallOnly) Boot() time.Duration { return time.Duration(c.Wall().UnixNano()) }\ntype history struct {",
				},
			},
		},
		{
			code: "caught-up",
			what: "A voter counts as caught up as soon as it runs.",
			edits: []edit{
				{"node/internal/cluster/control/view.go", "if c.view.CaughtUp(sh, p) {", "if true {"},
			},
		},
		{
			code: "rejoined",
			what: "A node on an empty volume is ready before the shards have been repaired.",
			edits: []edit{
				{"node/internal/cluster/health/watcher.go", "case at < 0 ||", "case w.Empty:\nreturn Pass(\"ok\"), false\ncase at < 0 ||"},
			},
		},
		{
			code: "replaced",
			what: "The placement driver waits for a node although another one responds at its address.",
			edits: []edit{
				{"node/internal/cluster/control/replaced.go", "if len(shared) == 0 {", "if true {"},
			},
		},
		{
			code: "refused-puts",
			what: "Health passes although disks that are short of space make all shards refuse puts.",
			edits: []edit{
				{"node/internal/cluster/health/account.go", `if st.Refusal != "" {`, "if false {"},
				{"node/internal/cluster/health/account.go", "!= engine.SpaceLow.String()", "!= engine.SpaceCritical.String()"},
				{"node/internal/cluster/health/disk.go", "case level != engine.SpaceOK:", "case level == engine.SpaceCritical:"},
			},
		},
		{
			code: "cut-off",
			what: "Health takes the view of a node that is cut off for that of the cluster.",
			edits: []edit{
				{"internal/verdict/survey.go", "hedge.Call(ctx, 2,", "hedge.Call(ctx, 1,"},
			},
		},
		{
			code: "fleet-spread", inFleet: true,
			what: "A replica goes to a worse zone while the best target is busy.",
			edits: []edit{
				{"placement/plan/spread.go", "return f.Compare(minFit) >= 0", "return true"},
			},
		},
		{
			code: "fleet-who-may-lead", inFleet: true,
			what: "The planner hands leaders back to a node whose disk is low.",
			edits: []edit{
				{"placement/plan/leaders.go", "LowDisk: s.Disk == DiskLow,", "LowDisk: false,"},
			},
		},
		{
			code: "fleet-returning-volume", inFleet: true,
			what: "The cluster removes a node for good once an empty one has taken its place.",
			edits: []edit{
				{"node/internal/cluster/control/replaced.go", "err := ro.Dir.Retire(ctx, id, records[at].Incarnation);", "_, err := ro.Remove(ctx, id, true);"},
			},
		},
		{
			code: "fleet-urgent-splits", inFleet: true,
			what: "A new meta leader splits nothing until all nodes have reported.",
			edits: []edit{
				{"placement/plan/planner.go", "urgentNeeds = NeedLeaveJoint | NeedSplit | NeedRepair", "urgentNeeds = NeedLeaveJoint | NeedRepair"},
			},
		},
		{
			code: "fleet-routine-work", inFleet: true,
			what: "Health counts a learner that waits for its copy as a replica that is down.",
			edits: []edit{
				{"node/internal/cluster/health/account.go", "silentVoter := r.Role != base.RoleLearner && ", "silentVoter := "},
			},
		},
		{
			code: "L6",
			what: "A leader cuts its log to the budget as soon as a snapshot is installed, although the follower lacks it.",
			edits: []edit{
				{"shard/upkeep_catchup.go", "if !s.unpinned {", "if false {"},
			},
		},
	}
}
