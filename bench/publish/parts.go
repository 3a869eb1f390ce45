package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/shardd/shardd/e2e/harness"
)

// part is one measurement. It writes results.json into a folder of its name. pages.tmpl describes its load, so change both together.
type part struct {
	name    string
	minutes int    // an estimate for two cores
	test    string // a test of bench/figures, or else
	peers   string // the arguments of bench/peers,
	full    string // with these at the published size,
	smoke   string // or these at the smallest size
	table   bool   // a page links to its table.md
}

// parts returns what a release measures, which is only what the pages show.
func parts() []part {
	return []part{
		// This part is first, so that a run without etcdctl or etcdutl fails at once. The fixed seed keeps releases comparable.
		{name: "features", minutes: 30, table: true, peers: "features --seed 1 --resume",
			full: "--turn 250ms", smoke: "--only ^go/(get|put)/one$ --repeats 1 --turn 100ms"},
		{name: "peers", minutes: 4, table: true, peers: "run --only update-c256,a-c256,c-c256,update-c1",
			full:  "--repeats 3 --peer-only update-c256,a-c256,c-c256 --peer-repeats 2",
			smoke: "--systems etcd,shardd --repeats 1 --records 1000 --updates 500 --duration 300ms --warmup 0s"},
		{name: "shards", minutes: 4, peers: "shards", full: "--turns 3", smoke: "--shards 4 --turns 1 --turn 300ms --records 1000"},
		{name: "keyspaces", minutes: 8,
			peers: "keyspaces --only list,put,watch,many,million-load,million-get-256,million-put-256,million-update-256",
			full:  "--only tool --repeats 3",
			smoke: "--only tool-stm-locks,tool-watch-get --repeats 1 --duration 200ms --keys 500 --keyspaces 2 --clusters 1"},
		{name: "failover", minutes: 2, test: "TestFiguresOfFailover"},
		{name: "idle", minutes: 6, test: "TestFiguresOfIdleShards"},
		{name: "repair", minutes: 1, test: "TestFiguresOfRepair"},
		{name: "archive", minutes: 4, test: "TestFiguresOfArchive/(rate|failover)"},
		{name: "backups", minutes: 1, test: "TestFiguresOfBackups"},
		// The rate and the size of the store are steady after five minutes.
		{name: "aged", minutes: 11, peers: "aged",
			full: "--gb 2 --interval 10s --updates 10m", smoke: "--gb 0.002 --interval 300ms --updates 2s"},
	}
}

// selectParts returns the parts with these names, or all for no name.
func selectParts(names []string) (selected []part, err error) {
	all := parts()
	if len(names) == 0 {
		return all, nil
	}
	for _, name := range names {
		i := slices.IndexFunc(all, func(p part) bool { return p.name == name })
		if i < 0 {
			return nil, fmt.Errorf("there is no part %q: -h lists them", name)
		}
		selected = append(selected, all[i])
	}
	return selected, nil
}

// execute runs the program of a part. The servers keep their data in the checkout, so that all parts measure the same disk.
func (r *run) execute(p part) error {
	bin, out := filepath.Join(r.root, binDir), filepath.Join(r.dir, p.name)
	temp := filepath.Join(bin, "_tmp") // the Go tool skips folders that begin with _
	// A part that was killed has left its data. That of `peers aged` is beside its results.
	left, err := filepath.Glob(filepath.Join(out, "shardd-peers-*"))
	for _, dir := range append(left, temp) {
		err = errors.Join(err, os.RemoveAll(dir))
	}
	shardd := filepath.Join(temp, r.build.Commit) // bench/peers reports the file's name as the version
	err = errors.Join(err, os.MkdirAll(out, 0o755), os.Mkdir(temp, 0o755), os.Link(filepath.Join(bin, "shardd"), shardd))
	// A build replaces the files in bin. The links keep the old ones, in case that happens during this part.
	for _, name := range programs() {
		err = errors.Join(err, os.Link(filepath.Join(bin, name), filepath.Join(temp, name)))
	}
	if err != nil {
		return err
	}
	if sum, err := checksum(temp); err != nil || sum != r.build.Checksum {
		return errors.Join(err, errors.New("the binaries have changed during this run: start it again"))
	}

	size, flags := "figures", p.full
	if r.smoke {
		size, flags = "short", p.smoke
	}
	cmd := exec.Command("go")
	cmd.Dir, cmd.Stdout, cmd.Stderr, cmd.Env = r.root, os.Stdout, os.Stderr, append(defaultEnv(), "TMPDIR="+temp)
	if p.peers != "" {
		cmd.Args = append(strings.Fields("go run -C bench/peers . "+p.peers+" "+flags), "--shardd", shardd, "--dir", out)
		cmd.Env = append(cmd.Env, "PATH="+temp+":"+os.Getenv("PATH")) // for shardctl
	} else {
		cmd.Args = strings.Fields("go test -count 1 -timeout 1h -v -run ^" + p.test + "$ ./bench/figures")
		cmd.Env = append(cmd.Env, "SHARDD_E2E="+size, "SHARDD_FIGURES_BIN="+temp, "SHARDD_FIGURES_DIR="+r.dir)
	}
	return cmd.Run()
}

// removeRepeats deletes the files of a finished part that only repeat its results.json. Most of them have served to resume it.
func (p part) removeRepeats(dir string) error {
	files, err := os.ReadDir(dir)
	for _, f := range files {
		needed := f.Name() == "results.json" || f.Name() == doneFile || (p.table && f.Name() == "table.md")
		if !needed {
			err = errors.Join(err, os.RemoveAll(filepath.Join(dir, f.Name())))
		}
	}
	return err
}

// defaultEnv returns the environment without the variables that would change the settings of the servers.
func defaultEnv() []string {
	return slices.DeleteFunc(harness.CleanEnv(), func(variable string) bool {
		name, _, _ := strings.Cut(variable, "=")
		return slices.Contains([]string{"GOGC", "GOMEMLIMIT", "GOMAXPROCS", "GODEBUG"}, name)
	})
}
