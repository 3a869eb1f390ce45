package atomicmodel

// rule names a rule, or a half of one, that a walk can go without. Those of the last group have no code.
type rule string

const (
	none rule = ""

	a1Same          rule = "A1Same"        // the same number gets the recorded result
	a1Lower         rule = "A1Lower"       // a lower number is refused
	a1Conflicts     rule = "A1Conflicts"   // a failed condition is recorded too
	a1OnlyResults   rule = "A1OnlyResults" // a write that has met a lock is not recorded
	a2Split         rule = "A2Split"       // a split copies the records
	a2Sequence      rule = "A2Sequence"    // in a merge the higher number stays
	a2Born          rule = "A2Born"        // in a merge the higher timestamp stays
	a3Floor         rule = "A3Floor"       // a write that is not born above the session floor is refused
	a3Ahead         rule = "A3Ahead"       // a write that is born far ahead is refused
	a3Highest       rule = "A3Highest"     // a record keeps the highest timestamp of its slot
	a3SameTimestamp rule = "A3SameStamp"   // a write that may have happened gets no new timestamp
	a3Split         rule = "A3Split"       // a split copies the session floor
	a3Merge         rule = "A3Merge"       // in a merge the higher session floor stays
	a4KeepOut       rule = "A4KeepOut"     // a prepared primary keeps other copies out
	a4Record        rule = "A4Record"      // the commit of the primary records the result
	a5Resent        rule = "A5Resent"      // the conflict of a second copy is settled at the primary
	a5Sealed        rule = "A5Sealed"      // so is a conflict after a Seal has said "not prepared"
	a5Ambiguous     rule = "A5Ambiguous"   // after such a Seal no other error is definite
	a5NoSession     rule = "A5NoSession"   // after such a Seal a batch without a session is not tried again

	t1Locks         rule = "T1Locks"      // in a split the locks go with their keys
	t1Anchor        rule = "T1Anchor"     // in a split the state goes with the anchor
	t1Unite         rule = "T1Unite"      // a merge unites the pieces of a participant
	t1Number        rule = "T1Number"     // one participant does not answer for another
	t2Name          rule = "T2Name"       // each attempt has a new name
	t2Once          rule = "T2Once"       // a Prepare that may have arrived is not sent again
	t3Seal          rule = "T3Seal"       // a Prepare without a response is sealed, not taken as refused
	t3Floor         rule = "T3Floor"      // "not prepared" raises the seal floor
	t3Split         rule = "T3Split"      // a split copies the seal floor
	t3Merge         rule = "T3Merge"      // in a merge the higher seal floor stays
	t4Remember      rule = "T4Remember"   // a committed participant keeps its record
	t4Confirm       rule = "T4Confirm"    // Forget waits until all shards have confirmed the Resolve
	t5              rule = "T5"           // a resolver goes on where the shard ends
	t6NoWait        rule = "T6NoWait"     // of participants that go at once only the last may wait
	t6Order         rule = "T6Order"      // participants that go one by one go in key order
	t6Pass          rule = "T6Pass"       // an attempt that has a participant in a shard does not queue behind those who wait there
	t7Applied       rule = "T7Applied"    // a read waits for the applied index
	t7Locks         rule = "T7Locks"      // a read heeds locks
	t7Order         rule = "T7Order"      // it takes them before its view
	t7Page          rule = "T7Page"       // a page also heeds the locks that came meanwhile
	t7Descriptor    rule = "T7Descriptor" // a read checks the descriptor after its view
	t7Freeze        rule = "T7Freeze"     // a read checks the freeze
	t7Lease         rule = "T7Lease"      // a read checks the lease
	t8              rule = "T8"           // Seal, Resolve and Forget pass the limits
	t9Twice         rule = "T9Twice"      // a View reads twice
	t9Absent        rule = "T9Absent"     // an absent key counts as changed after a removal
	t9Range         rule = "T9Range"      // so does a range
	t10Commit       rule = "T10Commit"    // a read passes a lock only after a Resolve that commits has arrived
	t10Value        rule = "T10Value"     // it then returns the row that the participant writes
	t11Interval     rule = "T11Interval"  // a run keeps a version at which all its reads hold
	t11Removed      rule = "T11Removed"   // a result holds only from the last removal on
	t11End          rule = "T11End"       // a run without writes ends with a check
	t11Old          rule = "T11Old"       // ages do not end a run that has read an old row
	t11Exact        rule = "T11Exact"     // the probe for a second run needs an instant without locks
	t12Appended     rule = "T12Appended"  // a node's timestamp covers the entries that it has not applied
	t12Wait         rule = "T12Wait"      // a probe waits for the locks that it finds
	t12Unlocked     rule = "T12Unlocked"  // a reader of one shard checks its reads if a locked write was applied above its version
	t12Intended     rule = "T12Intended"  // it also does if an intent is open
	t14Check        rule = "T14Check"     // a Prepare checks the sessions of its members
	t14KeepOut      rule = "T14KeepOut"   // while it is prepared, it keeps their copies out
	t14Record       rule = "T14Record"    // its commit records their results
	t14Anchor       rule = "T14Anchor"    // it does so in the shard of each member's lowest key
	t14Apart        rule = "T14Apart"     // members do not conflict
	t14Unsure       rule = "T14Unsure"    // a member inherits the doubt of a group that was sealed
	t15Reads        rule = "T15Reads"     // a read heeds intents
	t15Page         rule = "T15Page"      // a page also heeds those that came meanwhile
	t15Probe        rule = "T15Probe"     // an exact probe waits for them
	t15Twice        rule = "T15Twice"     // absent keys and ranges are checked twice, with no removal in between
	t16Log          rule = "T16Log"       // a conflicting entry spoils an intent
	t16Flight       rule = "T16Flight"    // it takes no lock while a conflicting entry is in flight
	t16Hold         rule = "T16Hold"      // the end of a hold spoils it
	t16Floor        rule = "T16Floor"     // its version is above those that it has read
	t17Anchor       rule = "T17Anchor"    // two-phase commit keeps the session where an intent would
	t17Resent       rule = "T17Resent"    // a second copy uses no intent
	t18Floor        rule = "T18Floor"     // later entries get versions above a read
	t18Flight       rule = "T18Flight"    // a read waits for the entries in flight that may get a version up to its own
	t18Participants rule = "T18Parts"     // it waits for such participants
	t18Intents      rule = "T18Intents"   // and for such intents
	t19Logged       rule = "T19Logged"    // a floor that no ceiling covers is logged before the read
	t19Quorum       rule = "T19Quorum"    // a ceiling counts once a quorum has recorded it
	t19Votes        rule = "T19Votes"     // votes carry ceilings
	t19Durable      rule = "T19Durable"   // a ceiling outlasts a restart
	t19Split        rule = "T19Split"     // the floor is logged before a split
	t19Freeze       rule = "T19Freeze"    // and before a freeze
	t20Fixed        rule = "T20Fixed"     // an intent commits with the version that it got with its locks
	t20Floor        rule = "T20Floor"     // that version is above the floor
	t20Resolve      rule = "T20Resolve"   // and above the Resolves that have arrived
	t20Raise        rule = "T20Raise"     // a recheck raises the floor to it
	t20Removed      rule = "T20Removed"   // a recheck fails after a removal that is not below it
	t20Open         rule = "T20Open"      // a watermark stays below the open intents
	t21Owner        rule = "T21Owner"     // a shard refuses a stamped put whose key may lie before its start
	t21Split        rule = "T21Split"     // a split does not cut the keys that a prepared put can get
	t21Lock         rule = "T21Lock"      // a scan of the log waits for such a put
	t22             rule = "T22"          // a coordinator raises the floor of the log's shard before it responds
	t23Flight       rule = "T23Flight"    // a node does not call an entry in flight visible
	t23Floor        rule = "T23Floor"     // it raises its floor to what it calls visible
	t23Round        rule = "T23Round"     // the version comes from a later round than that
	t23Young        rule = "T23Young"     // a Commit checks the rows that were not visible
	t24Own          rule = "T24Own"       // a node raises its floor to the timestamp that it reports
	t24Clock        rule = "T24Clock"     // a probed leader raises its floor to the time that it reports
	t24Ceiling      rule = "T24Ceiling"   // it reports that floor only if a ceiling covers it
	t24Round        rule = "T24Round"     // a further round raises the floors that are below the version
	t24Votes        rule = "T24Votes"     // votes carry the floors of nodes
	t24Restart      rule = "T24Restart"   // a reader counts on a floor only up to the node's ceiling
	t24Sync         rule = "T24Sync"      // the further round raises the ceilings too
	t24Followed     rule = "T24Followed"  // the leaders raise their floors if a node follows one that has not responded
	t24Quorum       rule = "T24Quorum"    // they also do if a quorum has not responded
	t25Floor        rule = "T25Floor"     // a node raises its floor to the version that comes with a write
	t25Pass         rule = "T25Pass"      // its coordinator passes that version on
	t25Intent       rule = "T25Intent"    // an intent gets a version above the floor of its node
	t25Refuse       rule = "T25Refuse"    // a node refuses a write if only a silent node could confirm its client's version
	t26Hide         rule = "T26Hide"      // a reader hides the rows that had expired when its version was chosen
	t26Lowest       rule = "T26Lowest"    // it goes by the lowest clock
	t26Own          rule = "T26Own"       // the first reader of a shared version goes by the time that the version carries
	t26Shared       rule = "T26Shared"    // so do later readers
	t27Begin        rule = "T27Begin"     // the writes of a standby's step get versions above its beginning
	t27End          rule = "T27End"       // and below its end
	t27Floor        rule = "T27Floor"     // a reader raises the floor of the step's row to its version
	t27Wait         rule = "T27Wait"      // it waits for the end of a step that its version may lie in
	t27Raise        rule = "T27Raise"     // it raises its version if that row is younger

	e1Remove rule = "E1Remove" // a leader removes an expired row before it responds to a read at a version

	c1Writes          rule = "C1Writes"    // a held shard takes no write
	c1Resolve         rule = "C1Resolve"   // nor a Seal, Resolve or Forget
	c1Limit           rule = "C1Limit"     // a hold ends by itself
	c1Prepared        rule = "C1Prepared"  // a snapshot has the writes of open batches
	c1AllParticipants rule = "C1AllParts"  // but only if all their participants are prepared
	c1Committed       rule = "C1Committed" // a committed participant counts as prepared
	c2Cover           rule = "C2Cover"     // the held ranges cover what was asked
	c2Frozen          rule = "C2Frozen"    // a frozen shard takes no hold
	c3Written         rule = "C3Written"   // a hold reports the shards whose logs have grown since the survey
	c3Same            rule = "C3Same"      // the hold belongs to the reservation that the survey has made
	c3Grown           rule = "C3Grown"     // the end of a reserved shard's hold checks that its log has not grown
	c3Term            rule = "C3Term"      // afterwards its leader must still be the leader
	c4Overlap         rule = "C4Overlap"   // the log stands still until the last hold is released
	c4CoolDown        rule = "C4Rest"      // a leader rests after a hold
	c5                rule = "C5"          // a reserved shard begins no split or merge

	sealOutside           rule = "SealOutside"    // a snapshot seals the participants in shards that it does not hold
	sealWhileHeld         rule = "SealWhileHeld"  // it does so before it releases its holds
	sharedLocks           rule = "SharedLocks"    // conditions lock their keys
	rangeCount            rule = "RangeCount"     // a range condition compares the number of rows
	rangeNewest           rule = "RangeNewest"    // and their highest version
	freshDivision         rule = "FreshCut"       // a coordinator looks up the route before it calls a range condition torn
	commitTimestamp       rule = "CommitStamp"    // a commit raises the shard's timestamp to the version of the batch
	watermarkParticipants rule = "WatermarkParts" // a watermark stays below the prepared participants
	clearOpening          rule = "ClearOpening"   // a first page gives the version only if no key of the whole scan is locked
	catchUp               rule = "CatchUp"        // a MultiGet repeats the gets that end below its version
	recovery              rule = "Recovery"       // leaders end the attempts that their coordinators have left
)

// removals says what goes wrong without each rule. The search begins at a seed that is known to show it, since some
// breaches take thousands of walks. After a change to the model the search goes on from there and logs the new seed.
var removals = []struct {
	rule   rule
	breach string
	seed   int
}{
	{a1Same, "second outcome", 1},
	{a1Lower, "second outcome", 13},
	{a1Conflicts, "second outcome", 355},
	{a1OnlyResults, "wrong answer", 16},
	{a2Split, "second outcome", 16},
	{a2Sequence, "second outcome", 144},
	{a2Born, "second outcome", 60048},
	{a3Floor, "second outcome", 10},
	{a3Ahead, "lasting record", 2},
	{a3Highest, "second outcome", 2272},
	{a3SameTimestamp, "second outcome", 15},
	{a3Split, "second outcome", 272},
	{a3Merge, "second outcome", 672},
	{a4KeepOut, "second outcome", 31},
	{a4Record, "second outcome", 1},
	{a5Resent, "wrong answer", 15},
	{a5Sealed, "wrong answer", 10263},
	{a5Ambiguous, "wrong answer", 773},
	{a5NoSession, "second outcome", 554},
	{t1Locks, "torn batch", 4},
	{t1Anchor, "torn batch", 4},
	{t1Unite, "torn batch", 33},
	{t1Number, "torn batch", 5},
	{t2Name, "torn batch", 1895},
	{t2Once, "torn batch", 2},
	{t3Seal, "torn batch", 1},
	{t3Floor, "torn batch", 1},
	{t3Split, "torn batch", 445},
	{t3Merge, "torn batch", 131},
	{t4Remember, "torn batch", 4},
	{t4Confirm, "torn batch", 755},
	{t5, "torn batch", 6},
	{t6NoWait, "deadlock", 1},
	{t6Order, "deadlock", 1},
	{t6Pass, "deadlock", 26},
	{t7Applied, "wrong read", 116},
	{t7Locks, "wrong read", 2},
	{t7Order, "wrong read", 40},
	{t7Page, "wrong read", 1208},
	{t7Descriptor, "wrong read", 55},
	{t7Freeze, "wrong read", 5},
	{t7Lease, "wrong read", 12},
	{t8, "no progress", 1},
	{t9Twice, "wrong View", 2},
	{t9Absent, "wrong View", 782},
	{t9Range, "wrong View", 3861},
	{t10Commit, "wrong read", 2},
	{t10Value, "wrong read", 4},
	{t11Interval, "wrong run", readerSeeds},
	{t11Removed, "wrong run", readerSeeds + 6},
	{t11End, "wrong View", readerSeeds + 6},
	{t11Old, "wrong View by age", readerSeeds + 5},
	{t11Exact, "wrong View after a probe", readerSeeds + 5954},
	{t12Appended, "stale Begin", readerSeeds + 2},
	{t12Wait, "stale Begin", readerSeeds + 24},
	{t12Unlocked, "wrong reader of one shard", readerSeeds + 1051},
	{t12Intended, "wrong reader of one shard", readerSeeds + 327},
	{t14Check, "second outcome", commitSeeds},
	{t14KeepOut, "second outcome", commitSeeds + 42},
	{t14Record, "second outcome", commitSeeds},
	{t14Anchor, "second outcome", commitSeeds + 2},
	{t14Apart, "not serializable", commitSeeds + 30},
	{t14Unsure, "wrong answer", commitSeeds + 3841},
	{t15Reads, "wrong read", commitSeeds + 5},
	{t15Page, "wrong read", commitSeeds + 470},
	{t15Probe, "wrong View after a probe", readerSeeds + 51},
	{t15Twice, "not serializable", commitSeeds + 1981},
	{t16Log, "not serializable", commitSeeds + 286},
	{t16Flight, "not serializable", commitSeeds + 416},
	{t16Hold, "wrong snapshot", commitSeeds + 8},
	{t16Floor, "falling version", commitSeeds + 132},
	{t17Anchor, "second outcome", commitSeeds + 3},
	{t17Resent, "wrong answer", commitSeeds + 7},
	{t18Floor, "write below a read", readerSeeds},
	{t18Flight, "write below a read", readerSeeds + 14},
	{t18Participants, "wrong run", readerSeeds},
	{t18Intents, "write below a read", readerSeeds + 3},
	{t19Logged, "write below a read", readerSeeds + 94},
	{t19Quorum, "write below a read", readerSeeds + 1156},
	{t19Votes, "write below a read", readerSeeds + 719},
	{t19Durable, "write below a read", readerSeeds + 262},
	{t19Split, "write below a read", readerSeeds + 118},
	{t19Freeze, "write below a read", readerSeeds + 366},
	{t20Fixed, "wrong order", commitSeeds + 4},
	{t20Floor, "write below a read", readerSeeds + 11},
	{t20Resolve, "falling version", readerSeeds + 9383},
	{t20Raise, "write below a read", commitSeeds + 4},
	{t20Removed, "wrong order", commitSeeds + 519},
	{t20Open, "passed watermark", commitSeeds},
	{t18Floor, "starved read", readerSeeds + 14},
	{t21Owner, "row outside its shard", orderSeeds + 7},
	{t21Split, "row outside its shard", orderSeeds + 31},
	{t21Lock, "row behind a reader", orderSeeds + 15},
	{t22, "falling stamped key", orderSeeds + 95},
	{t23Flight, "wrong Commit", orderSeeds + 90},
	{t23Floor, "wrong Commit", orderSeeds + 1282},
	{t23Round, "wrong Commit", orderSeeds + 4626},
	{t23Young, "wrong Commit", orderSeeds + 2},
	{t24Own, "late write in a state", orderSeeds + 349},
	{t24Clock, "late write in a state", orderSeeds + 824},
	{t24Ceiling, "late write in a state", orderSeeds + 52},
	{t24Round, "late write in a state", orderSeeds + 6},
	{t24Votes, "late write in a state", orderSeeds + 83164},
	{t24Restart, "late write in a state", orderSeeds + 484},
	{t24Sync, "late write in a state", orderSeeds + 20},
	{t24Followed, "late write in a state", orderSeeds + 89},
	{t24Quorum, "late write in a state", orderSeeds + 21028},
	{t25Floor, "writes out of order", orderSeeds + 1},
	{t25Pass, "writes out of order", orderSeeds + 1},
	{t25Intent, "writes out of order", orderSeeds + 9704},
	{t25Refuse, "writes out of order", specialSeeds + 175},
	{t26Hide, "expired row", specialSeeds + 2},
	{t26Lowest, "revived row", specialSeeds + 80},
	{t26Own, "two states at one version", specialSeeds + 2},
	{t26Shared, "two states at one version", specialSeeds + 2},
	{t27Begin, "torn step", specialSeeds},
	{t27End, "torn step", specialSeeds},
	{t27Floor, "torn step", specialSeeds + 15921},
	{t27Wait, "torn step", specialSeeds},
	{t27Raise, "torn step", specialSeeds},
	{e1Remove, "revived row", specialSeeds + 188},
	{c1Writes, "spoiled snapshot", 3},
	{c1Resolve, "spoiled snapshot", 2},
	{c1Limit, "no progress", 11},
	{c1Prepared, "wrong snapshot", 22},
	{c1AllParticipants, "wrong snapshot", 22},
	{c1Committed, "wrong snapshot", 133},
	{c2Cover, "wrong snapshot", 45},
	{c2Frozen, "wrong snapshot", 11},
	{c3Written, "wrong snapshot", 29},
	{c3Same, "wrong snapshot", 233},
	{c3Grown, "wrong snapshot", 805},
	{c3Term, "wrong snapshot", 30},
	{c4Overlap, "spoiled snapshot", 30},
	{c4CoolDown, "starved writers", 171},
	{c5, "spoiled snapshot", 3},
	{sealOutside, "wrong snapshot", 10},
	{sealWhileHeld, "wrong snapshot", 124},
	{sharedLocks, "not serializable", 13},
	{rangeCount, "not serializable", 22},
	{rangeNewest, "not serializable", 12},
	{freshDivision, "no progress", 847},
	{commitTimestamp, "falling version", 5},
	{watermarkParticipants, "passed watermark", readerSeeds},
	{clearOpening, "stale Begin", orderSeeds + 877},
	{catchUp, "wrong run", orderSeeds + 76},
	{recovery, "no progress", 1},
}
