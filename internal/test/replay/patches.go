package replay

import _ "embed" // for the added files

var (
	//go:embed patches/runtime.go.txt
	runtimeSource string
	//go:embed patches/maps.go.txt
	mapsSource string
	//go:embed patches/sysrand.go.txt
	sysrandSource string
)

// addedFiles returns the files that are added to Go, by their paths in GOROOT/src.
func addedFiles() map[string]string {
	return map[string]string{
		"runtime/replay.go":                 runtimeSource,
		"internal/runtime/maps/replay.go":   mapsSource,
		"crypto/internal/sysrand/replay.go": sysrandSource,
	}
}

func before(file, anchor, code string) Edit { return Edit{file, anchor, code + "; " + anchor} }
func after(file, anchor, code string) Edit  { return Edit{file, anchor, anchor + " " + code + ";"} }

// goEdits returns the edits of GOROOT/src. None adds a line, so stack traces match the installed sources.
func goEdits() []Edit {
	const proc, maps = "runtime/proc.go", "internal/runtime/maps/"
	return []Edit{
		// One thread runs Go code, on any machine.
		before(proc, "if procresize(procs) != nil {", "procs = replayInit(procs)"),
		after("runtime/debug.go", "func GOMAXPROCS(n int) int {", "if replay.on { return 1 }"),
		after("runtime/debug.go", "func NumCPU() int {", "if replay.on { return 1 }"),

		// The goroutines of a bubble take turns.
		after("runtime/runtime2.go", "*synctestBubble", "; replayID uint64"),
		after("runtime/synctest.go", "func synctestRun(f func()) {", "replayBeginBubble(); defer replayEndBubble()"),
		after(proc, "func runqput(pp *p, gp *g, next bool) {", "if replayEnqueue(gp) { return }"),
		before(proc, "if netpollinited() && netpollAnyWaiters() && sched.lastpoll.Load() != 0 && sched.pollingNet",
			"if gp := replayNextTurn(); gp != nil { return gp, false, false }"),
		after(proc, "func execute(gp *g, inheritTime bool) {", "replayResume(gp)"),
		before("runtime/coro.go", "gogo(&gnext.sched)", "replayResume(gnext)"),
		after(proc, "func park_m(gp *g) {", "replayPark(gp)"),
		after(proc, "func gdestroy(gp *g) {", "replayExit(gp)"),
		after(proc, "func Gosched() {", "if replayYields(sys.GetCallerPC()) { mcall(replayYield); return }"),
		// A mutex changes its policy after a waiter has starved for a millisecond.
		after("runtime/sema.go", "func internal_sync_nanotime() int64 {", "if replayInBubble() { return getg().bubble.now }"),

		// The seed decides all random numbers. A new thread must not draw any of them.
		{"runtime/select.go", "cheaprandn(", "replayOrder("},
		{"runtime/time.go", "cheaprand()", "replayOrder(1 << 31)"},
		after("runtime/rand.go", "func rand() uint64 {", "if replay.on { return replayRand() }"),
		{"runtime/rand.go", "cheaprand = uint32(rand())", "cheaprand = uint32(bootstrapRand())"},
		{"runtime/rand.go", "cheaprand64 = rand()", "cheaprand64 = bootstrapRand()"},
		{"crypto/internal/sysrand/rand.go", ":= read(b)", ":= replayRead(b)"},
		after("runtime/time.go", "func time_runtimeNow() (sec int64, nsec int32, mono int64) {",
			"if replay.on && !replayInBubble() { return replayWall() }"),

		// The order of a map depends neither on the process nor on addresses.
		{maps + "runtime_alg.go", "uintptr(bootstrapRand())", "uintptr(replayHashKey(i))"},
		{maps + "runtime_alg.go", "= bootstrapRand()", "= replayHashKey(i)"},
		after(maps+"runtime.go", "mapassign(typ *abi.MapType, m *Map, key unsafe.Pointer) unsafe.Pointer {", "replayAssign(typ, key)"),
		after(maps+"runtime_fast64.go", "fast64ptr(typ *abi.MapType, m *Map, key unsafe.Pointer) unsafe.Pointer {",
			"replayAssign(typ, unsafe.Pointer(&key))"),
		after(maps+"table.go", "it.clearSeq = m.clearSeq", "; it.replaySort()"),
		after(maps+"table.go", "func (it *Iter) Next() {", "if it.dirIdx == replaySorted { it.replayNext(); return }"),

		// A select starts the timers of its channels in the order of their addresses. Their order of creation replaces that.
		after("runtime/chan.go", "*synctestBubble", "; replayID uintptr"),
		before("runtime/chan.go", "c.elemtype = elem", "c.replayID = replayNewChannel()"),
		after("runtime/select.go", "func (c *hchan) sortkey() uintptr {", "if replay.on { return c.replayID }"),

		// The program cannot tell when the garbage collector runs.
		{"runtime/mgc.go", "if poolcleanup != nil", "if !replay.on && poolcleanup != nil"},
		{proc, "if gcCleanups.needsWake()", "if (!replay.on || replay.collecting) && gcCleanups.needsWake()"},
		after("runtime/mgc.go", "func GC() {", "if replay.on { defer replayRunCleanups() }"),
	}
}

// moduleEdits returns the edits of this module. They hide what Shardd learns about the real machine.
func moduleEdits() []Edit {
	return []Edit{
		{"internal/test/replay/run.go", "const Patched = false", "const Patched = true"},
		{"internal/clock/clock.go", `import "time"`, `import ("runtime"; "time"); func init() { if runtime.Replaying() { began = time.Now() } }`},
		after("node/usage.go", "func cpuMS() uint64 {", "if runtime.Replaying() { return 0 }"),
		after("node/usage.go", "func heapBytes() uint64 {", "if runtime.Replaying() { return 0 }"),
	}
}
