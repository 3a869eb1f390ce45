package main

import (
	"context"
	"debug/buildinfo"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/e2e/harness"
)

// programs says where the servers come from. What no flag names is built from this checkout.
type programs struct {
	Shardd string // a binary
	Bin    string // a directory with the servers of the other systems
}

func (p *programs) sharddFlag(c *cobra.Command) {
	c.Flags().StringVar(&p.Shardd, "shardd", "", "path of a shardd binary (default: build it from this checkout)")
}

func serversCommand() *cobra.Command {
	return &cobra.Command{Use: "servers DIR", Short: "Build the servers of the other systems and etcd's benchmark, for run --bin DIR", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			for _, c := range contenders() {
				if c.pkg == "" {
					continue
				}
				path, err := build(cmd.Context(), c.name, args[0])
				if err != nil {
					return err
				}
				fmt.Println(path)
			}
			path, err := buildTool(cmd.Context(), args[0])
			if err == nil {
				fmt.Println(path)
			}
			return err
		}}
}

// find returns the server of a system; one that has to be built goes to dir.
func (p programs) find(ctx context.Context, system, dir string) (string, error) {
	ready := p.Shardd
	if system != "shardd" {
		if ready = ""; p.Bin != "" {
			ready = filepath.Join(p.Bin, system+"node")
		}
	}
	if ready == "" {
		return build(ctx, system, dir)
	}
	path, err := filepath.Abs(ready)
	if err != nil {
		return "", err
	}
	if _, err := exec.LookPath(path); err != nil {
		return "", fmt.Errorf("the server of %s: %w; without --shardd and --bin it is built", system, err)
	}
	return path, nil
}

// withShardd calls f with the binary of shardd and a new directory below work, and then removes the directory.
func (p programs) withShardd(ctx context.Context, work string, f func(binary, dir string) error) error {
	return inScratch(work, func(dir string) error {
		binary, err := p.find(ctx, "shardd", dir)
		if err != nil {
			return err
		}
		return f(binary, dir)
	})
}

// version returns the version of a system's server.
func (p programs) version(ctx context.Context, system, binary string) string {
	if system == "shardd" {
		return p.revision(ctx, binary)
	}
	return dependency(binary, contenderOf(system).module)
}

// build builds the server of a system into dir, in the module that it belongs to.
func build(ctx context.Context, system, dir string) (string, error) {
	root, err := harness.ModuleRoot()
	if err != nil {
		return "", fmt.Errorf("%w; run this in bench/peers, or give --shardd and --bin", err)
	}
	module, pkg, profile := filepath.Join("bench", "peers"), contenderOf(system).pkg, "auto"
	if system == "shardd" {
		module, pkg, profile = "", "./cmd/shardd", "cmd/shardd/release.pgo"
	}
	out, err := filepath.Abs(filepath.Join(dir, system+"node"))
	if err != nil {
		return "", err
	}
	return out, harness.GoBuild(ctx, filepath.Join(root, module), "-pgo="+profile, "-o", out, pkg)
}

// revision names the commit of a shardd binary. Go stamps none into what is built in a linked worktree or from an archive; then
// it is that of the checkout for a binary that was built here, and the file's name for a ready-made one.
func (p programs) revision(ctx context.Context, binary string) string {
	if info, err := buildinfo.ReadFile(binary); err == nil {
		for _, s := range info.Settings {
			if s.Key == "vcs.revision" {
				return s.Value[:min(7, len(s.Value))]
			}
		}
	}
	if p.Shardd != "" {
		return filepath.Base(binary)
	}
	out, err := exec.CommandContext(ctx, "git", "rev-parse", "--short", "HEAD").Output()
	if err != nil {
		return ""
	}
	return strings.TrimSpace(string(out))
}

// dependency is the version of a module in a binary, "" if it cannot be told.
func dependency(binary, path string) string {
	info, err := buildinfo.ReadFile(binary)
	if err != nil {
		return ""
	}
	for _, d := range append(info.Deps, &info.Main) {
		if d.Path == path {
			return d.Version
		}
	}
	return ""
}
