package node

import (
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/shard"
)

func TestEveryFieldOfSettingsHasARow(t *testing.T) {
	// These fields are set only through the Go API, or derived by cmd/shardd.
	withoutRow := []string{"ReportInterval", "PlanInterval", "StreamOps", "StreamBytes", "MemoryBytes", "MessageBytes", "ScanWorkers",
		"BusyBytes", "Backup.FolderRate", "Backup.s3Transport", "Backup.timeout", "Backup.governor", "Backup.storeDir", "Backup.space"}
	rows := map[string]int{}
	for _, s := range config.Table(new(config.Config)) {
		if s.Field != "" {
			rows[s.Field]++
		}
	}
	var check func(prefix string, typ reflect.Type)
	check = func(prefix string, typ reflect.Type) {
		for f := range typ.Fields() {
			name := prefix + f.Name
			if f.Type.Kind() == reflect.Struct {
				check(name+".", f.Type)
			} else if n := rows[name]; n > 1 || (n == 0) != slices.Contains(withoutRow, name) {
				t.Errorf("Settings.%s has %d rows in config.Table", name, n)
			}
			delete(rows, name)
		}
	}
	check("", reflect.TypeFor[Settings]())
	for name := range rows {
		t.Errorf("a row of config.Table names Settings.%s, which does not exist", name)
	}
}

func TestTheTableHasTheDefaultsOfAZeroConfig(t *testing.T) {
	// The node passes a zero on for these fields. Package engine compares its own defaults with the table.
	checkedBelow := []string{
		"CacheBytes", "MemTableBytes", "Compression", "EntryCacheBytes", "RowCacheBytes", "StagingBytes", "ScrubInterval",
	}
	var flags config.Config
	var table Settings
	config.Fill(&table, config.Table(&flags))

	zero := Config{}.withDefaults()
	if zero.StopTimeout != flags.StopTimeout {
		t.Errorf("StopTimeout is %s, and %s in the table", zero.StopTimeout, flags.StopTimeout)
	}
	s, split := zero.Settings, shard.SplitLimits{}.WithDefaults()
	s.SplitLoadRequests, s.SplitLoadBytes = split.Requests, split.RequestBytes
	for _, row := range config.Table(new(config.Config)) {
		if row.Field == "" || strings.HasPrefix(row.Field, "Backup.") || slices.Contains(checkedBelow, row.Field) {
			continue
		}
		got, want := reflect.ValueOf(s).FieldByName(row.Field), reflect.ValueOf(table).FieldByName(row.Field)
		if !got.Equal(want) {
			t.Errorf("%s: a zero Config gets %v, and the table says %v", row.Name, got, want)
		}
	}
	if want := (BackupAccess{S3Addressing: "auto", S3Auth: "keys"}); table.Backup != want { // empty means the same
		t.Errorf("the table has the backup settings %+v, want %+v", table.Backup, want)
	}
}

func TestTheGoAPIKeepsItsWiderRanges(t *testing.T) {
	for want, s := range map[string]Settings{
		"": {
			Tick: 2 * time.Minute, HeartbeatTick: 500, ElectionTick: 1500, LeaseSupport: 10 * time.Millisecond, ClockMargin: 0.99,
			Workers: 2000, ApplyWorkers: 2000, MaxCompactions: 2000, MaxViews: 5000, LogFactor: 2000, CacheBytes: 1, MaxCacheBytes: -1,
			MemTableBytes: 64 << 10, MaxMemTableBytes: -1, EntryCacheBytes: 1, RowCacheBytes: 1, SnapshotSendBytes: 1,
			SnapshotReceiveBytes: 1, StagingBytes: 1, ScrubInterval: 1, SplitBytes: 1, SplitLoadRequests: 1e12, SplitLoadBytes: 0.5,
			DownAfter: 1, MergeBytes: -2, ReserveBytes: -2, UpgradeSettle: -time.Second,
		},
		"lease-support is 2h: it must be between 10ms and 1h":   {LeaseSupport: 2 * time.Hour},
		"archive-interval is 1ms: it must be between 1s and 1m": {ArchiveInterval: time.Millisecond},
		"memtable-max is 2GiB: it must be at most 1GiB":         {MaxMemTableBytes: 2 << 30},
		"log-spare is -1: it must not be negative":              {LogSpareBytes: -1},
		"clock-margin is 1": {ClockMargin: 1},
	} {
		err := Config{DataDir: "d", Listen: "127.0.0.1:0", Settings: s}.Validate()
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}
