package node

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/wire"
)

// unpack extracts the data directories of an earlier release.
func unpack(t *testing.T, name string) (dir string) {
	t.Helper()
	dir = t.TempDir()
	f, err := os.Open(name)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	z, err := gzip.NewReader(f)
	if err != nil {
		t.Fatal(err)
	}
	for r := tar.NewReader(z); ; {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			return dir
		}
		if err == nil && !filepath.IsLocal(h.Name) {
			err = fmt.Errorf("%s leaves the archive", h.Name)
		}
		if err == nil && h.Typeflag == tar.TypeDir {
			err = os.MkdirAll(filepath.Join(dir, h.Name), 0o755)
		} else if err == nil {
			var b []byte
			if b, err = io.ReadAll(r); err == nil {
				err = os.WriteFile(filepath.Join(dir, h.Name), b, 0o600)
			}
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

// fixtureRow is a row as an earlier release has printed it.
type fixtureRow struct {
	Key       string `json:"key"`
	KeyBase64 []byte `json:"key_base64"` // in place of Key, if the key is not text
	Value     string `json:"value"`
	Version   uint64 `json:"version,string"`
	Expires   int64  `json:"expires_unix_ms"`
}

// readJSONLines decodes a file with one object a line. It fails the test if there is none.
func readJSONLines[T any](t *testing.T, file string) (out []T) {
	t.Helper()
	b, err := os.ReadFile(file)
	if err != nil || len(b) == 0 {
		t.Fatalf("%s has %d bytes: %v", file, len(b), err)
	}
	for line := range bytes.Lines(b) {
		var v T
		if err := json.Unmarshal(line, &v); err != nil {
			t.Fatalf("%s: %v", file, err)
		}
		out = append(out, v)
	}
	return out
}

// scanFixture returns all rows that a node serves. It waits until the cluster serves, and until no key is locked.
func scanFixture(t *testing.T, p *proc) (rows []fixtureRow) {
	t.Helper()
	eventually(t, p.name+" serves a scan", func(ctx context.Context) error {
		rows = nil
		for start := []byte(nil); ; {
			page, err := p.kv().Scan(ctx, &pb.ScanRequest{Start: start, Read: &pb.ReadOptions{WithExpiry: true}})
			if err != nil {
				return err
			}
			for _, r := range page.Rows {
				rows = append(rows, fixtureRow{Key: string(r.Key), Value: string(r.Value), Version: r.Version, Expires: r.ExpiresUnixMs})
			}
			if start = page.Next; len(start) == 0 {
				return nil
			}
		}
	})
	return rows
}

func (r fixtureRow) String() string {
	return fmt.Sprintf("%q = %q at version %d, expiry %d", r.Key+string(r.KeyBase64), r.Value, r.Version, r.Expires)
}

func compareRows(t *testing.T, when string, got, want []fixtureRow) {
	t.Helper()
	for i := range min(len(got), len(want)) {
		if got[i].String() != want[i].String() {
			t.Fatalf("%s: row %d is\n%s, want\n%s", when, i, got[i], want[i])
		}
	}
	if len(got) != len(want) {
		t.Fatalf("%s: %d rows, want %d", when, len(got), len(want))
	}
}

// fixtureProc returns node i of an unpacked cluster, at the address that it had, and the identity in its directory. The node does
// not run yet. Its directory must pass an inspection.
func fixtureProc(t *testing.T, dir string, i int) (*proc, *engine.Ident) {
	t.Helper()
	data := filepath.Join(dir, fmt.Sprintf("n%d", i))
	in, err := engine.Inspect(engine.Options{Dir: data})
	if err != nil || len(in.Problems) > 0 {
		t.Fatalf("%s: %v, %v", data, err, in)
	}
	p := newProc(t, fmt.Sprintf("p%d", i))
	p.SetAddr(fmt.Sprintf("127.65.5.%d:22400", i))
	p.tune = func(cfg *Config) {
		cfg.DataDir, cfg.FS = data, nil
		cfg.Settings.ReserveBytes, cfg.Settings.UpgradeSettle = -1, time.Hour
	}
	return p, in.Ident
}

// setWall makes the wall clocks of nodes jump to a time.
func setWall(to time.Time, ps ...*proc) {
	for _, p := range ps {
		p.Clock.SetOffset(time.Until(to))
	}
}

// TestAClusterWrittenByAnEarlierReleaseOpensWhole starts the nodes of each release in testdata where they were.
func TestAClusterWrittenByAnEarlierReleaseOpensWhole(t *testing.T) {
	t.Parallel()
	for _, release := range []struct {
		name    string
		version clusterversion.Version // that its clusters are at
	}{
		{"first-release", clusterversion.V1}, {"ef08990", clusterversion.V2}, {"283505f", clusterversion.V3},
		{"052e249f", clusterversion.V4}, {"6c442d71", clusterversion.V5}, {"cb76d125", clusterversion.V5},
		{"edf122c6", clusterversion.V6}, {"6a436baa", clusterversion.V7}, {"fb81bf14", clusterversion.V8},
	} {
		runInVirtualTime(t, release.name, func(t *testing.T) {
			from := filepath.Join("testdata", release.name)
			dir := unpack(t, filepath.Join(from, "cluster.tar.gz"))
			rows := readJSONLines[fixtureRow](t, filepath.Join(from, "rows.jsonl"))
			var ps []*proc
			for i := 1; i <= 4; i++ {
				p, _ := fixtureProc(t, dir, i)
				setWall(wire.TimeOf(rows[0].Version).Add(time.Hour), p)
				ps = append(ps, p.start())
			}
			for _, p := range ps {
				compareRows(t, p.name+" before the upgrade", scanFixture(t, p), rows)
			}
			checkSettings(t, ps[0])
			on, err := ps[0].member().dir.SpreadsByRegion(testContext(t))
			if want := release.version >= clusterversion.V6; on != want || err != nil {
				t.Errorf("the cluster spreads by region: %t, but it was created with %t; %v", on, want, err)
			}
			for _, p := range ps {
				if v := p.versions(t); v.Cluster != uint32(clusterversion.Oldest) || v.Accepted != v.Cluster {
					t.Errorf("%s is at %v, want the version of the previous release", p.name, v)
				}
			}
			record, err := ps[0].member().dir.Versions(testContext(t))
			if err != nil || record.Active != clusterversion.Oldest || record.Accepted != record.Active {
				t.Errorf("the meta shard has %+v: %v", record, err)
			}
			eventually(t, "it is upgraded", func(ctx context.Context) error {
				_, err := ps[3].admin().SetClusterVersion(ctx, &pb.SetClusterVersionRequest{Finalize: true})
				return err
			})
			reached(t, ps, clusterversion.Latest)
			for _, p := range ps {
				compareRows(t, p.name+" after the upgrade", scanFixture(t, p), rows)
			}
		})
	}
}

// checkSettings looks at what people had set, and at the shards that splits, a merge and a move have left.
func checkSettings(t *testing.T, p *proc) {
	t.Helper()
	eventually(t, "settings and shards are there", func(ctx context.Context) error {
		b, err := p.admin().BalanceStatus(ctx, &pb.BalanceStatusRequest{})
		if err != nil {
			return err
		}
		if l := b.Limits; l.SplitBytes != 300<<20 || l.DownAfterMs != uint64((7*time.Minute).Milliseconds()) || len(b.Paused) != 1 {
			return fmt.Errorf("limits %v, paused %v", l, b.Paused)
		}
		z, err := p.admin().GetZones(ctx, &pb.GetZonesRequest{})
		if err != nil || !bytes.Contains([]byte(z.Yaml), []byte("archive")) {
			return fmt.Errorf("rules %q, %v", z.GetYaml(), err)
		}
		s, err := p.admin().ListShards(ctx, &pb.ListShardsRequest{})
		if err != nil {
			return err
		}
		learners, on4 := 0, 0
		for _, sh := range s.Shards {
			for _, r := range sh.Replicas {
				if r.Role == "learner" {
					learners++
				} else if r.NodeId == 4 {
					on4++
				}
			}
		}
		if len(s.Shards) != 6 || learners != 1 || on4 != 1 {
			return fmt.Errorf("%d shards, %d learners, %d voters on n4: %v", len(s.Shards), learners, on4, s.Shards)
		}
		return nil
	})
}
