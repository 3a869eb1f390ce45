package main

import (
	"crypto/sha256"
	"debug/buildinfo"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"

	"github.com/shardd/shardd/internal/sysinfo"
)

const buildFile = "build.json"

// build says what a run measures, and on which machine.
type build struct {
	Commit   string          `json:"commit"`
	Checksum string          `json:"checksum"`
	Machine  sysinfo.Machine `json:"machine"`

	profiled    bool   // the compiler has used a profile
	uncommitted string // the changed files that could affect the binaries
}

func programs() []string { return []string{"shardd", "shardctl"} }

// checksum identifies the programs in dir.
func checksum(dir string) (string, error) {
	hash := sha256.New()
	for _, name := range programs() {
		binary, err := os.ReadFile(filepath.Join(dir, name))
		if err != nil {
			return "", err
		}
		hash.Write(binary)
	}
	return fmt.Sprintf("%.8x", hash.Sum(nil)), nil
}

// describeBuild describes the binaries that make has just built from the checkout.
func describeBuild(root string) (build, error) {
	sum, sumErr := checksum(filepath.Join(root, binDir))
	info, infoErr := buildinfo.ReadFile(filepath.Join(root, binDir, "shardd"))
	commit, commitErr := git(root, "rev-parse", "--short=8", "HEAD")
	changed, statusErr := git(root, "status", "--porcelain", "--", ".", ":!bench/results", ":!docs", ":!*.md")
	if err := errors.Join(sumErr, infoErr, commitErr, statusErr); err != nil {
		return build{}, err
	}
	profiled := slices.ContainsFunc(info.Settings, func(s debug.BuildSetting) bool { return s.Key == "-pgo" })
	return build{Commit: commit, Checksum: sum, Machine: sysinfo.DescribeMachine(), profiled: profiled, uncommitted: changed}, nil
}

func git(root string, args ...string) (string, error) {
	cmd := exec.Command("git", args...)
	cmd.Dir, cmd.Stderr = root, os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w", cmd, err)
	}
	return strings.TrimSpace(string(out)), nil
}

// Hardware describes what must be the same for all figures of a page.
func (b build) Hardware() string { return hardware(b.Machine) }

func hardware(m sysinfo.Machine) string {
	return fmt.Sprintf("%d cores (%s) and %.1f GiB of memory", m.Cores, m.CPU, float64(m.Memory)/(1<<30))
}
