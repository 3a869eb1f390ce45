package health

import "strings"

// Progress warns of the background jobs that the governor has named as stuck. It is left out if there are none. It does not fail,
// because the jobs keep their floor, and a restart of another node is as safe as before.
func Progress(stuck []string) Result {
	if len(stuck) == 0 {
		return Result{}
	}
	return FailOrWarn(nil, "background work makes almost no progress, because requests are delayed or compactions are behind: "+
		strings.Join(stuck, "; ")+". Reduce the load, add nodes, or see `shardctl debug latency`")
}
