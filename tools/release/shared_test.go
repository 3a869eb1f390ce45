package main

import (
	"os"
	"path"
	"regexp"
	"strings"
	"testing"

	"github.com/goreleaser/nfpm/v2/files"
)

var protoImport = regexp.MustCompile(`(?m)^import "(shardd/[^"]+)";`)

// checkShared takes the source of each shipped file, by the name below the directory that holds api and monitoring.
func checkShared(t *testing.T, shipped map[string]string) {
	t.Helper()
	want := []string{"api/service-config.json", "api/openapi.yaml", "monitoring/alerts.yaml", "monitoring/dashboard.json",
		"api/shardd/v1/kv.proto", "api/shardd/v1/watch.proto", "api/shardd/v1/view.proto", "api/shardd/v1/admin.proto"}
	for name, from := range shipped {
		if path.Ext(name) != ".proto" {
			continue
		}
		text, err := os.ReadFile(from)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range protoImport.FindAllStringSubmatch(string(text), -1) {
			want = append(want, "api/"+m[1])
		}
	}
	for _, name := range want {
		if info, err := os.Stat(shipped[name]); err != nil || info.Size() == 0 {
			t.Errorf("%s is missing or empty: %v", name, err)
		}
	}
}

func TestArchivesHaveTheFilesForClientsAndMonitoring(t *testing.T) {
	entries, err := (&release{src: "../..", manual: t.TempDir()}).common()
	if err != nil {
		t.Fatal(err)
	}
	shipped := map[string]string{}
	for _, e := range entries {
		shipped[e.name] = e.from
	}
	checkShared(t, shipped)
}

func TestPackagesHaveTheFilesForClientsAndMonitoring(t *testing.T) {
	for _, format := range []string{"deb", "rpm"} {
		contents, err := (&release{src: "../..", manual: t.TempDir()}).contents(target{"linux", "amd64"}, format)
		if err != nil {
			t.Fatal(err)
		}
		shipped, dirs := map[string]string{}, map[string]bool{"/usr/share": true}
		for _, c := range contents {
			if c.Type == files.TypeDir {
				dirs[c.Destination] = true
			} else if name, ok := strings.CutPrefix(c.Destination, "/usr/share/shardd/"); ok {
				shipped[name] = c.Source
			}
		}
		checkShared(t, shipped)
		for _, c := range contents {
			if dir := path.Dir(c.Destination); strings.HasPrefix(c.Destination, "/usr/share/shardd") && !dirs[dir] {
				t.Errorf("the %s does not list %s, so its removal would leave that directory", format, dir)
			}
		}
	}
}
