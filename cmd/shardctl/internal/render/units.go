package render

import (
	"fmt"
	"strings"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/cli"
)

// Cores shows a number of cores in per cent of one, as top(1) does.
func Cores(n float64) string { return fmt.Sprintf("%.0f %%", n*100) }

// Rate shows a number per second in at most five columns: 0, 0.3, 12, 1234, 12.3k, 1.2M.
func Rate(n float64) string {
	switch {
	case n == 0:
		return "0"
	case n < 9.95:
		return fmt.Sprintf("%.1f", n)
	case n < 9999.5:
		return fmt.Sprintf("%.0f", n)
	case n < 999950:
		return fmt.Sprintf("%.1fk", n/1e3)
	}
	return fmt.Sprintf("%.1fM", n/1e6)
}

// Duration shows a time span in its largest two units at most: 850ms, 12s, 3m20s, 2h5m, 4d3h.
func Duration(d time.Duration) string {
	day := 24 * time.Hour
	switch {
	case d < time.Second:
		return d.Round(time.Millisecond).String()
	case d < time.Minute:
		return fmt.Sprintf("%ds", int(d.Seconds()))
	case d < time.Hour:
		return units(int(d/time.Minute), "m", int(d/time.Second)%60, "s")
	case d < day:
		return units(int(d/time.Hour), "h", int(d/time.Minute)%60, "m")
	}
	return units(int(d/day), "d", int(d/time.Hour)%24, "h")
}

func units(big int, bigUnit string, small int, smallUnit string) string {
	if small == 0 {
		return fmt.Sprintf("%d%s", big, bigUnit)
	}
	return fmt.Sprintf("%d%s%d%s", big, bigUnit, small, smallUnit)
}

func Millis(ms uint64) time.Duration { return time.Duration(ms) * time.Millisecond }

// Age returns the time since a timestamp of the cluster. It uses only one unit, because the two clocks may differ by seconds.
func Age(unixMS uint64, now time.Time) string {
	if unixMS == 0 {
		return "-"
	}
	d := now.Sub(time.UnixMilli(int64(unixMS)))
	day := 24 * time.Hour
	switch {
	case d < 2*time.Second:
		return "now"
	case d < 2*time.Minute:
		return fmt.Sprintf("%ds ago", int(d.Seconds()))
	case d < 2*time.Hour:
		return fmt.Sprintf("%dm ago", int(d/time.Minute))
	case d < 2*day:
		return fmt.Sprintf("%dh ago", int(d/time.Hour))
	}
	return fmt.Sprintf("%dd ago", int(d/day))
}

func ago(ms uint64) string {
	return (time.Duration(ms) * time.Millisecond).Round(time.Second).String() + " ago"
}

// Clock shows a time span as 0:07, 12:34 or 1:02:03.
func Clock(d time.Duration) string {
	s := int(d.Round(time.Second).Seconds())
	if s >= 3600 {
		return fmt.Sprintf("%d:%02d:%02d", s/3600, s/60%60, s%60)
	}
	return fmt.Sprintf("%d:%02d", s/60, s%60)
}

func RFC3339(ms uint64) string {
	if ms == 0 {
		return ""
	}
	return time.UnixMilli(int64(ms)).UTC().Format(time.RFC3339)
}

func LocalTime(ms uint64) string {
	if ms == 0 {
		return "-"
	}
	return time.UnixMilli(int64(ms)).Format(time.DateTime)
}

func Micros(n uint64) string {
	switch {
	case n < 1000:
		return fmt.Sprintf("%d us", n)
	case n < 1e6:
		return fmt.Sprintf("%.1f ms", float64(n)/1e3)
	}
	return fmt.Sprintf("%.1f s", float64(n)/1e6)
}

// PartOf is "3.0 of 12.0 MiB": the unit once if it is the same.
func PartOf(done, total uint64) string {
	a, b := cli.Bytes(done), cli.Bytes(total)
	if n, unit, _ := strings.Cut(a, " "); strings.HasSuffix(b, " "+unit) {
		a = n
	}
	return a + " of " + b
}

func Percent(part float64) string { return fmt.Sprintf("%.1f %%", part*100) }

// MaxNames limits the shards that text output lists. JSON output lists all shards.
const MaxNames = 10

// loadJSON is the load of a shard or node, averaged over about 30 seconds.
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
