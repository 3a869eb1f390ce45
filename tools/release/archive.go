package main

import (
	"archive/tar"
	"compress/gzip"
	"crypto/sha256"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/crypto/x509roots/fallback/bundle"
)

// entry is a file or directory of an archive.
type entry struct {
	name string // in the archive; a directory ends in a slash
	from string // the file on disk; empty for a directory
	mode int64
}

// archives writes a .tar.gz for each target.
func (r *release) archives() error {
	common, err := r.common()
	if err != nil {
		return err
	}
	for _, t := range r.targets {
		top := fmt.Sprintf("shardd-%s-%s-%s", r.version, t.os, t.arch)
		all := []entry{
			{"shardd", filepath.Join(r.binaries(t), "shardd"), 0o755}, {"shardctl", filepath.Join(r.binaries(t), "shardctl"), 0o755},
		}
		all = append(all, common...)
		if t.os == "linux" {
			all = append(all, entry{"shardd.service", r.file("linux/shardd.service"), 0o644})
		}
		if err := writeTar(filepath.Join(r.out, top+".tar.gz"), top, all, r.date); err != nil {
			return err
		}
	}
	return nil
}

// common is what all archives hold beside the binaries.
func (r *release) common() ([]entry, error) {
	all := []entry{
		{"LICENSE", filepath.Join(r.src, "LICENSE"), 0o644}, {licenses, filepath.Join(r.manual, licenses), 0o644},
		{"CHANGELOG.md", filepath.Join(r.src, "CHANGELOG.md"), 0o644}, {"shardd.yaml", r.file("linux/shardd.yaml"), 0o644},
	}
	shared, err := r.shared()
	if err != nil {
		return nil, err
	}
	all = append(all, shared...)
	for dir, shown := range map[string]string{"man1": "man/man1", "bash": "completions/bash", "zsh": "completions/zsh", "fish": "completions/fish"} {
		files, err := filepath.Glob(filepath.Join(r.manual, dir, "*"))
		if err != nil {
			return nil, err
		}
		for _, f := range files {
			all = append(all, entry{path.Join(shown, filepath.Base(f)), f, 0o644})
		}
	}
	slices.SortFunc(all, func(a, b entry) int { return strings.Compare(a.name, b.name) })
	return all, nil
}

// shared returns the files for other programs: clients in other languages, Prometheus and Grafana. Archives have them at the top,
// and packages in /usr/share/shardd. The directory api keeps the layout of the repository, in which the .proto files import each other.
// It also returns the manual, under the names by which messages refer to its pages.
func (r *release) shared() ([]entry, error) {
	var all []entry
	for _, pattern := range []string{
		"api/openapi.yaml", "api/service-config.json", "api/shardd/v1/*.proto", "docs/monitoring/alerts.yaml", "docs/monitoring/dashboard.json",
	} {
		names, err := fs.Glob(os.DirFS(r.src), pattern)
		if err != nil {
			return nil, err
		}
		if len(names) == 0 {
			return nil, fmt.Errorf("the commit has no %s", pattern)
		}
		for _, name := range names {
			all = append(all, entry{strings.TrimPrefix(name, "docs/"), filepath.Join(r.src, filepath.FromSlash(name)), 0o644})
		}
	}
	err := fs.WalkDir(os.DirFS(r.src), "docs", func(name string, d fs.DirEntry, err error) error {
		if err == nil && d.Type().IsRegular() {
			all = append(all, entry{name, filepath.Join(r.src, filepath.FromSlash(name)), 0o644})
		}
		return err
	})
	return all, err
}

// file names one of the files beside this program, as the commit has it.
func (r *release) file(name string) string {
	return filepath.Join(r.src, "tools", "release", filepath.FromSlash(name))
}

// writeTar packs entries below one directory, or at the top if that is empty. They belong to root and have the date of the commit.
func writeTar(name, top string, entries []entry, date time.Time) error {
	f, err := os.Create(name)
	if err != nil {
		return err
	}
	z := gzip.NewWriter(f)
	w := tar.NewWriter(z)
	for _, e := range entries {
		h := &tar.Header{Name: path.Join(top, e.name), Mode: e.mode, ModTime: date, Typeflag: tar.TypeReg, Format: tar.FormatPAX}
		if e.from == "" {
			h.Name, h.Typeflag = h.Name+"/", tar.TypeDir
			err = errors.Join(err, w.WriteHeader(h))
			continue
		}
		b, rerr := os.ReadFile(e.from)
		h.Size = int64(len(b))
		err = errors.Join(err, rerr, w.WriteHeader(h))
		if err == nil {
			_, err = w.Write(b)
		}
	}
	return errors.Join(err, w.Close(), z.Close(), f.Close())
}

// image packs what `docker build` needs: the Dockerfile, the public CA roots and the binaries for Linux.
func (r *release) image() error {
	roots := filepath.Join(r.manual, rootsName)
	if err := os.WriteFile(roots, publicRoots(), 0o644); err != nil {
		return err
	}
	all := []entry{
		{"etc", "", 0o755}, {"etc/ssl", "", 0o755}, {"etc/ssl/certs", "", 0o755}, {"etc/ssl/certs/" + rootsName, roots, 0o644},
		{"Dockerfile", r.file("image/Dockerfile"), 0o644}, {"compose.yaml", r.file("image/compose.yaml"), 0o644},
		{"LICENSE", filepath.Join(r.src, "LICENSE"), 0o644}, {licenses, filepath.Join(r.manual, licenses), 0o644}, {"data", "", 0o700},
	}
	for _, t := range r.targets {
		if t.os != "linux" {
			continue
		}
		for _, name := range []string{"shardd", "shardctl"} {
			all = append(all, entry{path.Join(t.arch, name), filepath.Join(r.binaries(t), name), 0o755})
		}
	}
	return writeTar(filepath.Join(r.out, "shardd-"+r.version+"-image.tar.gz"), "", all, r.date)
}

// checksums lists all files as `sha256sum --check` reads them.
func (r *release) checksums() error {
	files, err := filepath.Glob(filepath.Join(r.out, "*"))
	if err != nil {
		return err
	}
	var b strings.Builder
	for _, name := range files {
		data, err := os.ReadFile(name)
		if err != nil {
			return err
		}
		fmt.Fprintf(&b, "%x  %s\n", sha256.Sum256(data), filepath.Base(name))
	}
	return os.WriteFile(filepath.Join(r.out, "SHA256SUMS"), []byte(b.String()), 0o644)
}

// rootsName is the file in /etc/ssl/certs in which Go looks first for the CAs of a machine.
const rootsName = "ca-certificates.crt"

// publicRoots returns Mozilla's CA roots in PEM format. They come from a pinned module, so a release does not depend on the machine
// that builds it. Roots that are trusted only with a constraint are left out, because PEM cannot express one.
func publicRoots() []byte {
	text := []byte("# The CA roots of Mozilla's NSS, under the Mozilla Public License 2.0: https://mozilla.org/MPL/2.0/\n")
	for root := range bundle.Roots() {
		if root.Constraint == nil {
			text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: root.Certificate})...)
		}
	}
	return text
}
