package backup

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

func TestAManifestCarriesAConfigurationThatOlderReleasesIgnore(t *testing.T) {
	dir := t.TempDir()
	check(os.CopyFS(dir, os.DirFS("testdata/format1")))
	s := openDir(t, dir)
	m := must(ReadManifest(t.Context(), s, ""))
	released := m.SHA256
	if c := must(m.Configuration()); c != nil {
		t.Fatalf("a backup of the first release has %v", c)
	}
	want := &pb.BackupConfiguration{AccessYaml: "# <ü> & \u2028\nprincipals: []\n", Limits: &pb.BalanceLimits{SplitBytes: 1 << 40}}
	check(m.SetConfiguration(want))
	check(DeleteManifest(t.Context(), s, m.ID))
	check(WriteManifest(t.Context(), s, m))
	m = must(ReadManifest(t.Context(), s, ""))
	if got := must(m.Configuration()); !proto.Equal(got, want) || m.SHA256 != released || m.Format != 1 {
		t.Errorf("read %v; the checksum is %s, and older releases compute %s", got, m.SHA256, released)
	}

	path := filepath.Join(dir, m.ID, manifestName)
	good := must(os.ReadFile(path))
	for _, word := range []string{"principals", `"configuration"`, `"configuration_sha256"`} {
		check(os.WriteFile(path, bytes.Replace(good, []byte(word), []byte(word[:1]+"x"+word[1:]), 1), 0o600))
		if _, err := ReadManifest(t.Context(), s, ""); !errors.Is(err, ErrDamaged) {
			t.Errorf("%s is changed: %v", word, err)
		}
	}
}
