package simulator

import (
	"bytes"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/shardd/shardd/engine"
)

// Faults of the files that a start depends on. None of them destroys data for good, so they may strike any node of any cluster.

// files returns the names in the data directory of a node that is down, in order.
func (in *incident) files(m *member) []string {
	sizes, err := m.Disk().Files(dataDir)
	if err != nil {
		in.timeline.Errorf("list the files of %s: %v", m, err)
	}
	return slices.Sorted(maps.Keys(sizes))
}

// edit changes a file of a node that is down, and returns what it held.
func (in *incident) edit(m *member, name string, change func([]byte) []byte) (before []byte) {
	err := m.Disk().EditFile(path.Join(dataDir, name), func(data []byte) []byte {
		before = bytes.Clone(data)
		return change(data)
	})
	if err != nil {
		in.timeline.Errorf("edit %s of %s: %v", name, m, err)
	}
	return before
}

// loseEndOfFile cuts or zeroes a file that describes the store, or puts an older copy in its place. If the node refuses to
// start, it gets the file back and must start then. If it starts, the checkers find what it has lost.
func (in *incident) loseEndOfFile() bool {
	m := in.victim()
	if m == nil || !m.Running() {
		return false
	}
	older := m.Disk().CrashClone(100, 0)
	time.Sleep(in.lasts)
	if in.dice.oneIn(3) {
		in.strike("%s is killed", m)
		in.ended(m, m.Crash(100, 0))
	} else {
		in.strike("%s is stopped", m)
		in.ended(m, m.Stop())
	}
	name, how := "MANIFEST-", "loses its last byte" // nothing else shows that: the lost edit is mostly a flush
	if in.dice.oneIn(2) {
		name = pick(in.dice, name, "CHECKPOINT", "WITNESS", "STORE")
		how = pick(in.dice, how, "loses its end", "ends in zeros", "is an older copy")
	}
	for _, file := range slices.Backward(in.files(m)) {
		if strings.HasPrefix(file, name) && !strings.HasSuffix(file, ".tmp") {
			name = file
			break
		}
	}
	in.timeline.Logf("%s of %s %s, and the node starts", name, m, how)
	whole := in.edit(m, name, func(data []byte) []byte {
		keep := in.dice.IntN(len(data) + 1)
		switch how {
		case "loses its last byte":
			return data[:max(0, len(data)-1)]
		case "loses its end":
			return data[:keep]
		case "ends in zeros":
			clear(data[keep:])
		default: // it stays as it is if it is newer than the copy
			_ = older.EditFile(path.Join(dataDir, name), func(old []byte) []byte {
				data = bytes.Clone(old)
				return old
			})
		}
		return data
	})
	if err := in.start(m); engine.ExitCode(err) == engine.ExitCorrupt {
		in.timeline.Logf("%s refuses, gets %s back and starts: %v", m, name, err)
		in.edit(m, name, func([]byte) []byte { return whole })
		in.cluster.restart(m)
	} else if err != nil {
		in.ended(m, err)
	}
	return true
}

// damageNeedlessLog damages all of the write-ahead log after an orderly stop. The node must start with all its data.
func (in *incident) damageNeedlessLog() bool {
	return in.outage("is stopped, and its write-ahead log is damaged", func(m *member) {
		running := m.Running()
		if in.ended(m, m.Stop()); !running {
			return
		}
		for _, name := range in.files(m) {
			if strings.HasSuffix(name, ".wal") {
				in.edit(m, name, func(data []byte) []byte {
					for at := in.dice.IntN(64); at < len(data); at += 64 {
						data[at] ^= 4
					}
					return data
				})
			}
		}
	})
}

// tearCheckpoint cuts the power while CHECKPOINT is being overwritten, which destroys all bytes of that write.
func (in *incident) tearCheckpoint() bool {
	return in.outage("is stopped, and loses power in a write of CHECKPOINT", func(m *member) {
		m.Disk().TearOverwrite("CHECKPOINT", in.dice.IntN(2))
		in.ended(m, m.Stop())
		_ = m.Crash(0, 0) // the same error again
	})
}

// startOnFullDisk leaves a killed node next to no space. It must start, or else change nothing and name an amount with which it does.
func (in *incident) startOnFullDisk() bool {
	m := in.victim()
	if m == nil || m.damaged {
		return false
	}
	// A node that starts with little space keeps no spare segments, which would be enough for a small replay.
	in.strike("%s is killed, and starts with little space, for %s", m, in.lasts)
	in.ended(m, m.Crash(100, 0))
	m.Disk().SetFree(lowBytes)
	if err := in.launch(m); err != nil {
		in.ended(m, err)
	}
	in.endure(false)
	free := in.dice.Uint64N(8 << 10)
	in.strike("%s is killed, and starts with %d bytes free", m, free)
	in.ended(m, m.Crash(100, 0))
	before := in.files(m)
	m.Disk().LimitSpace(dataDir, free)
	if err := in.launch(m); err != nil {
		var mib uint64
		_, advice, _ := strings.Cut(err.Error(), "free at least ")
		if _, scanErr := fmt.Sscanf(advice, "%d MiB", &mib); scanErr != nil || engine.ExitCode(err) != engine.ExitNoSpace {
			in.timeline.Errorf("%s does not say how much space it needs: %v", m, err)
		}
		if after := in.files(m); !slices.Equal(before, after) {
			in.timeline.Errorf("the refused start of %s has changed its files from %v to %v", m, before, after)
		}
		in.timeline.Logf("%s starts with the %d MiB more that it asks for", m, mib)
		m.Disk().LimitSpace(dataDir, free+mib<<20)
		if err := in.launch(m); err != nil {
			in.timeline.Errorf("%s does not start with the space that it has asked for: %v", m, err)
		}
	}
	_ = m.Crash(100, 0) // it may have run out of space by now
	in.timeline.Logf("%s is killed, and starts with space on its disk", m)
	in.cluster.restart(m)
	return true
}
