// Package config holds the settings of shardd. One table gives the name, type, default, range and help text of each setting.
// Later sources override earlier ones: defaults, the YAML file, the environment (SHARDD_*), flags. An unknown name is rejected with a
// suggestion. The package opens nothing but the settings file, and does not act on any setting.
//
// To add a setting, add a field to node.Settings and a row to Table that names the field. Validation, the default of the field,
// help, the reference page and `shardctl doctor` all follow from the row.
//
// The package uses no configuration library. A library would save only the few lines that merge the sources.
package config

import (
	"fmt"
	"strings"
	"time"
)

// Config holds the settings that are validated here, or read by cmd/shardd or `shardctl doctor`. A setting that only
// node.Settings needs has no field here: its row holds the value.
type Config struct {
	DataDir   string
	Listen    string
	Advertise string
	HTTP      string
	Join      []string
	Name      string
	Labels    map[string]string
	PProf     bool

	Console     string
	ConsoleHost string
	HTTPData    string

	EtcdListen, EtcdAdvertise, EtcdKeyspace, EtcdUserCerts string

	TLSCert, TLSKey, TLSCA string
	TLSMode                string

	StopTimeout time.Duration

	LogFormat string
	LogLevel  string

	AuditLog   string // a path, or stderr, off or auto
	AuditBytes int64
	AuditKeys  string

	TraceEndpoint    string
	TraceProtocol    string
	TraceSampleRatio float64
	TraceRateLimit   int // requests a second

	MemoryLimit int64 // bytes; 0: by what the machine or its cgroup has; -1: none
	GCPercent   int
	GCSlack     int64
	HugePages   bool

	Tick          time.Duration
	ElectionTicks int

	Leases      bool
	ClockMargin float64

	CacheBytes                      int64
	MemTableBytes                   int64
	MaxCacheBytes, MaxMemTableBytes int64 // 0: derived from the memory
	EntryCacheBytes                 int64
	RowCacheBytes                   int64 // -1: none

	BackupS3Endpoint, BackupKeyFile string

	ReserveBytes int64
	StoreKeyFile string

	SplitBytes int64 // 0: grows with the stores; -1: never by size

	Balance   bool
	DownAfter time.Duration
}

// Validate checks the required settings and the combinations of settings. The error names the setting and the remedy.
func (c *Config) Validate() error {
	switch {
	case c.DataDir == "":
		return fmt.Errorf("data-dir is not set: give --data-dir DIR (or SHARDD_DATA_DIR, or data-dir in the settings file)")
	case c.Listen == "":
		return fmt.Errorf("listen is empty: give --listen HOST:PORT")
	case c.Console == "open" && c.HTTP == "":
		return fmt.Errorf("the console needs an HTTP address: give --http HOST:PORT")
	case c.HTTPData == "open" && c.HTTP == "":
		return fmt.Errorf("http-data needs an HTTP address: give --http HOST:PORT")
	case c.ConsoleHost != "" && c.Console != "open" && c.HTTPData != "open":
		return fmt.Errorf("console-host is for an open console or data API: give --console open or --http-data open, or remove console-host")
	case strings.ContainsAny(c.ConsoleHost, ":/, "):
		return fmt.Errorf("console-host is %q: give one host name, without scheme or port", c.ConsoleHost)
	case c.PProf && c.HTTP == "":
		return fmt.Errorf("pprof needs an HTTP address: give --http HOST:PORT")
	case (c.TLSCert == "") != (c.TLSKey == "") || (c.TLSCert == "") != (c.TLSCA == ""):
		return fmt.Errorf("tls-cert, tls-key and tls-ca are needed together: `shardctl certs` creates the files")
	case c.TLSCert == "" && (c.TLSMode == "accept" || c.TLSMode == "require"):
		return fmt.Errorf("tls-mode %s needs tls-cert, tls-key and tls-ca: `shardctl certs` creates the files", c.TLSMode)
	case c.AuditLog == "":
		return fmt.Errorf("audit-log is empty: give a path, stderr, off or auto")
	}
	return nil
}
