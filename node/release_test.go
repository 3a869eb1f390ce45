package node

import (
	"archive/tar"
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/clusterversion"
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
				err = os.WriteFile(filepath.Join(dir, h.Name), b, 0o644)
			}
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

type fixtureRow struct {
	Key       *string `json:"key"`
	KeyBase64 []byte  `json:"key_base64"`
	Value     string  `json:"value"`
	Version   string  `json:"version"`
}

// checkRows compares everything that a node serves with what the earlier release read.
func checkRows(ctx context.Context, p *proc, file string) error {
	b, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	var got []*pb.Row
	for start := []byte(nil); ; {
		page, err := p.kv().Scan(ctx, &pb.ScanRequest{Start: start})
		if err != nil {
			return err
		}
		got = append(got, page.Rows...)
		if start = page.Next; len(start) == 0 {
			break
		}
	}
	n := 0
	for s := bufio.NewScanner(bytes.NewReader(b)); s.Scan(); n++ {
		var want fixtureRow
		if err := json.Unmarshal(s.Bytes(), &want); err != nil {
			return err
		}
		key := want.KeyBase64
		if want.Key != nil {
			key = []byte(*want.Key)
		}
		if n >= len(got) {
			return fmt.Errorf("%d rows, %q is missing", len(got), key)
		}
		if r := got[n]; !bytes.Equal(r.Key, key) || string(r.Value) != want.Value ||
			strconv.FormatUint(r.Version, 10) != want.Version {
			return fmt.Errorf("row %d is %q = %.20q at %d, want %q = %.20q at %s", n, r.Key, r.Value, r.Version, key, want.Value,
				want.Version)
		}
	}
	if n == 0 || n != len(got) {
		return fmt.Errorf("%d rows, want %d", len(got), n)
	}
	return nil
}

// TestAClusterWrittenByAnEarlierReleaseOpensWhole starts the nodes of each release in testdata where they were.
func TestAClusterWrittenByAnEarlierReleaseOpensWhole(t *testing.T) {
	for _, release := range []struct {
		name    string
		version clusterversion.Version // that its clusters are at
	}{{"first-release", clusterversion.V1}} {
		t.Run(release.name, func(t *testing.T) {
			from := filepath.Join("testdata", release.name)
			dir := unpack(t, filepath.Join(from, "cluster.tar.gz"))
			var ps []*proc
			for i := 1; i <= 4; i++ {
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
				ps = append(ps, p.start())
			}
			rows := filepath.Join(from, "rows.jsonl")
			for _, p := range ps {
				eventually(t, p.name+" serves every row", func(ctx context.Context) error { return checkRows(ctx, p, rows) })
			}
			checkSettings(t, ps[0])
			for _, p := range ps {
				if v := p.versions(t); v.Cluster != uint32(release.version) || v.Accepted != uint32(release.version) {
					t.Errorf("%s has changed the directory's version to %v: the older release cannot take it back", p.name, v)
				}
			}
			eventually(t, "it is upgraded", func(ctx context.Context) error {
				_, err := ps[3].admin().SetClusterVersion(ctx, &pb.SetClusterVersionRequest{Finalize: true})
				return err
			})
			reached(t, ps, clusterversion.Latest)
			for _, p := range ps {
				eventually(t, p.name+" still serves every row", func(ctx context.Context) error { return checkRows(ctx, p, rows) })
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
