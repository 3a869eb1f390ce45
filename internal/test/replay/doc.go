// Package replay builds and runs test binaries in which a seed decides everything that happens in a testing/synctest bubble.
// Only tests and the command e2e/replay import it. The product is never built this way.
//
// A bubble fixes only time. Go's runtime still chooses which goroutine runs, which case a select takes, which of two timers fires
// first and in which order a loop visits a map. Build therefore patches the runtime of the installed Go, through an overlay.
//
// The goroutines of the bubble take turns. A turn, or step, lasts until the goroutine blocks, yields or ends, and the seed then
// chooses the next among those that can run. Go may still interrupt a goroutine for the garbage collector, a system call or a
// goroutine outside the bubble, but no other goroutine of the bubble runs meanwhile. So neither a busy machine nor a slow disk
// changes the order, and the garbage collector can stay on. Its remaining effects are hidden:
//
//   - A sync.Pool is emptied after a fixed number of steps, and not by a collection.
//   - The functions of runtime.AddCleanup run only within runtime.GC.
//   - Neither the order of a map nor that of the timers in a select depends on addresses.
//
// The seed also decides math/rand, crypto/rand and hash/maphash. Outside the bubble, it decides the wall clock, from which Raft
// seeds its election timeouts and Pebble counts its time.
//
// The first use of a package often differs from later ones, so each run needs a process of its own. A run does not repeat if it
// uses real sockets or parallel bubbles, or if it depends on a weak pointer or on the order of a sync.Map with pointers as keys.
package replay
