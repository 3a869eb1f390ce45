// Package liveness lets one store promise another not to vote or campaign against a leader on it for a stated time. One
// promise covers all shards that the two stores share. The package knows stores, epochs and durations, and passes on hints
// about groups. It knows nothing about raft, and never decides who leads.
//
// # The protocol
//
// B asks A for support. Each body carries the whole state of its sender towards the receiver and has a number, so lost,
// repeated and reordered bodies do no harm:
//
//	B  ── body n: "I ask for D; I have heard your body m" ──>  A
//	        sent at s on B's clock                             received at r on A's clock: A promises until r + D
//	B  <── body m+1: "your body n has support, epoch E" ───  A    (with A's next heartbeat; at once if E is new)
//	        B counts on A, under E, until s + D x (1 - margin)
//
// B stops to count on A before A's promise ends. For s was before r, and D x (1 - margin) on B's clock is over before D is
// over on A's, as long as the rates of the two clocks differ by less than the margin. Only durations on each store's own
// boot time matter; no clocks are synchronised.
//
// An epoch is one unbroken stretch of A's support of B. It ends when the promise lapses, when B comes with a new
// incarnation, or with A's process. No epoch of a store is used twice: its high half is the store's incarnation, its low
// half a counter. The first caller that sees a promise end makes the end final for all. Supports and Epoch do that when
// they are called after its time is over, even if a body that would have prolonged the promise is being taken at that
// moment.
//
// # Small print
//
// A supports only a store that receives its bodies: the request must name a body that A sent within the last three quarters
// of D. A restarted A keeps the promises of its previous incarnation by giving no votes until QuietUntil. A grants the lower of
// what B asks for and its own setting, and B takes the greater of both margins. So different settings on two nodes cost
// time, not safety.
//
// Hints about groups (Release, Ask) travel in the bodies as numbered lists. A body carries the oldest hints that are not
// acknowledged, at most maxItems of each list. Beyond maxPending the oldest are dropped. A lost hint only delays an
// election until the next check.
package liveness
