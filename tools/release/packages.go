package main

import (
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"

	"github.com/goreleaser/nfpm/v2"
	_ "github.com/goreleaser/nfpm/v2/deb" // formats register themselves
	"github.com/goreleaser/nfpm/v2/files"
	_ "github.com/goreleaser/nfpm/v2/rpm"
)

// packages writes a .deb and a .rpm for each architecture of Linux.
func (r *release) packages() error {
	for _, t := range r.targets {
		if t.os != "linux" {
			continue
		}
		for _, format := range []string{"deb", "rpm"} {
			if err := r.writePackage(t, format); err != nil {
				return fmt.Errorf("%s for %s: %w", format, t.arch, err)
			}
		}
	}
	return nil
}

func (r *release) writePackage(t target, format string) error {
	packager, err := nfpm.Get(format)
	if err != nil {
		return err
	}
	contents, err := r.contents(t, format)
	if err != nil {
		return err
	}
	info := nfpm.WithDefaults(&nfpm.Info{
		Name: "shardd", Arch: t.arch, Platform: t.os, Version: r.version, Release: "1", MTime: r.date, DisableGlobbing: true,
		Section: "database", Priority: "optional", License: "Apache-2.0", Homepage: "https://github.com/shardd/shardd",
		Maintainer: "The Shardd authors <shardd@users.noreply.github.com>", Vendor: "Shardd",
		Description: "Sharded, replicated key-value store\n" +
			"Many Raft groups share one storage engine, one transport and one pool of\nworkers. Holds the node, shardd, and its command line, shardctl.",
		Overridables: nfpm.Overridables{
			Contents: contents,
			Scripts: nfpm.Scripts{PostInstall: r.file("linux/postinstall.sh"), PreRemove: r.file("linux/preremove.sh"),
				PostRemove: r.file("linux/postremove.sh")},
			RPM: nfpm.RPM{Summary: "Sharded, replicated key-value store", BuildHost: "localhost", Compression: "xz"},
			Deb: nfpm.Deb{Compression: "xz"},
		},
	})
	if err := nfpm.PrepareForPackager(info, format); err != nil {
		return err
	}
	f, err := os.Create(filepath.Join(r.out, packager.ConventionalFileName(info)))
	if err != nil {
		return err
	}
	return errors.Join(packager.Package(info, f), f.Close())
}

// contents says where everything goes on a system.
func (r *release) contents(t target, format string) (files.Contents, error) {
	zsh := "/usr/share/zsh/site-functions/"
	if format == "deb" {
		zsh = "/usr/share/zsh/vendor-completions/"
	}
	var all files.Contents
	add := func(from, to, kind string, mode os.FileMode) {
		all = append(all, &files.Content{Source: from, Destination: to, Type: kind,
			FileInfo: &files.ContentFileInfo{Owner: "root", Group: "root", Mode: mode, MTime: r.date}})
	}
	for _, name := range []string{"shardd", "shardctl"} {
		add(filepath.Join(r.binaries(t), name), "/usr/bin/"+name, files.TypeFile, 0o755)
		add(filepath.Join(r.manual, "bash", name), "/usr/share/bash-completion/completions/"+name, files.TypeFile, 0o644)
		add(filepath.Join(r.manual, "zsh", "_"+name), zsh+"_"+name, files.TypeFile, 0o644)
		add(filepath.Join(r.manual, "fish", name+".fish"), "/usr/share/fish/vendor_completions.d/"+name+".fish", files.TypeFile, 0o644)
	}
	pages, _ := filepath.Glob(filepath.Join(r.manual, "man1", "*")) // the pattern is good
	for _, p := range pages {
		add(p, "/usr/share/man/man1/"+filepath.Base(p), files.TypeFile, 0o644)
	}
	// rpm removes only the directories that a package lists.
	add("", "/etc/shardd", files.TypeDir, 0o755)
	add("", "/usr/share/doc/shardd", files.TypeDir, 0o755)
	add(r.file("linux/shardd.yaml"), "/etc/shardd/shardd.yaml", files.TypeConfigNoReplace, 0o644)
	add(r.file("linux/shardd.service"), "/usr/lib/systemd/system/shardd.service", files.TypeFile, 0o644)
	add(r.file("linux/sysusers.conf"), "/usr/lib/sysusers.d/shardd.conf", files.TypeFile, 0o644)
	add(filepath.Join(r.src, "LICENSE"), "/usr/share/doc/shardd/copyright", files.TypeFile, 0o644)
	add(filepath.Join(r.manual, licenses), "/usr/share/doc/shardd/"+licenses, files.TypeFile, 0o644)
	add(filepath.Join(r.src, "CHANGELOG.md"), "/usr/share/doc/shardd/CHANGELOG.md", files.TypeFile, 0o644)

	shared, err := r.shared()
	if err != nil {
		return nil, err
	}
	listed := map[string]bool{}
	for _, e := range shared {
		to := path.Join("/usr/share/shardd", e.name)
		add(e.from, to, files.TypeFile, 0o644)
		for dir := path.Dir(to); dir != "/usr/share" && !listed[dir]; dir = path.Dir(dir) {
			listed[dir] = true
			add("", dir, files.TypeDir, 0o755)
		}
	}
	return all, nil
}
