package render

import (
	"fmt"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/cli"
)

// loadJSON is what a shard or a node does, averaged over the last half minute or so.
type loadJSON struct {
	Reads      float64 `json:"reads_per_second"`
	Writes     float64 `json:"writes_per_second"`
	ReadBytes  float64 `json:"read_bytes_per_second"`
	WriteBytes float64 `json:"write_bytes_per_second"`
	CPUMicros  float64 `json:"cpu_micros_per_second"` // estimated from samples
}

// ToLoadJSON is nil for a load that is not known.
func ToLoadJSON(l *sharddv1.Load) *loadJSON {
	if l == nil {
		return nil
	}
	return &loadJSON{Reads: l.GetReads(), Writes: l.GetWrites(), ReadBytes: l.GetReadBytes(),
		WriteBytes: l.GetWriteBytes(), CPUMicros: l.GetCpuMicros()}
}

// Requests is the rate of reads and writes together, "-" if it is not known.
func Requests(l *sharddv1.Load) string {
	if l == nil {
		return "-"
	}
	return Rate(l.GetReads() + l.GetWrites())
}

// LoadBytes is the rate of bytes read and written together, "-" if it is not known.
func LoadBytes(l *sharddv1.Load) string {
	if l == nil {
		return "-"
	}
	return cli.Bytes(uint64(l.GetReadBytes()+l.GetWriteBytes())) + "/s"
}

// LoadCPU is the part of a core that a load takes.
func LoadCPU(l *sharddv1.Load) string {
	if l == nil {
		return "-"
	}
	return Cores(l.GetCpuMicros() / 1e6)
}

// LoadLine is a load in words, "" if it is not known.
func LoadLine(l *sharddv1.Load) string {
	if l == nil {
		return ""
	}
	return fmt.Sprintf("%s reads/s, %s writes/s, %s/s read, %s/s written, %s of a core", Rate(l.GetReads()),
		Rate(l.GetWrites()), cli.Bytes(uint64(l.GetReadBytes())), cli.Bytes(uint64(l.GetWriteBytes())), LoadCPU(l))
}
