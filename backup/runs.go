package backup

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"strings"
)

// A cluster with many small shards is backed up in runs of adjacent shards. A run is one Shard of the manifest, so a reader needs
// to know nothing of runs. Its State lists a fingerprint of each member, so the next backup can still skip single shards.

const (
	// RunBytes is the size on disk up to which shards are joined. With more, the cost of a file is small beside that of its rows.
	RunBytes = 4 << 20
	// leastRuns is the number of runs that small shards are divided into, so that several nodes can work on them.
	leastRuns = 32

	runPrefix = "run:"
)

// RunLength returns how many of a backup's shards a run may have. Up to 64 shards stay apart, so a restore recreates them.
func RunLength(shards int) int {
	if shards <= 2*leastRuns {
		return 1
	}
	return (shards + leastRuns - 1) / leastRuns
}

// Fingerprint identifies the rows of a single shard by its span and its state. It is empty if the state is not known.
func Fingerprint(span Span, state string) string {
	if state == "" {
		return ""
	}
	var b []byte
	for _, key := range []Key{span.Start, span.End} {
		b = append(binary.AppendUvarint(b, uint64(len(key))), key...)
	}
	sum := sha256.Sum256(append(b, state...))
	return base64.RawURLEncoding.EncodeToString(sum[:12])
}

// RunState returns the State of a run whose members have these fingerprints.
func RunState(fingerprints []string) string { return runPrefix + strings.Join(fingerprints, " ") }

// IsRun reports whether sh stands for several shards.
func (sh *Shard) IsRun() bool { return strings.HasPrefix(sh.State, runPrefix) }

// Fingerprints returns those of the shards whose rows the files of sh hold. None of them is empty.
func (sh *Shard) Fingerprints() []string {
	list, isRun := strings.CutPrefix(sh.State, runPrefix)
	if !isRun {
		list = Fingerprint(sh.Span, sh.State)
	}
	return strings.Fields(list)
}
