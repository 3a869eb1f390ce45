package replay

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// Edit replaces a piece of source code. Old must occur exactly once in File.
type Edit struct{ File, Old, New string }

// Apply returns the edited sources by their paths. The files of the edits are relative to dir, and stay as they are.
func Apply(dir string, edits []Edit) (map[string]string, error) {
	sources := map[string]string{}
	for _, e := range edits {
		path := filepath.Join(dir, e.File)
		if _, ok := sources[path]; !ok {
			text, err := os.ReadFile(path)
			if err != nil {
				return nil, err
			}
			sources[path] = string(text)
		}
		if n := strings.Count(sources[path], e.Old); n != 1 {
			return nil, fmt.Errorf("%s has %q %d times instead of once", e.File, e.Old, n)
		}
		sources[path] = strings.Replace(sources[path], e.Old, e.New, 1)
	}
	return sources, nil
}

// Build compiles the tests of a package with the patched runtime, and with further edits of this module. The package, such as
// ./e2e/simulator, and the files of the edits are relative to the root of the module. The first build compiles all dependencies again.
func Build(pkg, binary string, edits ...Edit) error {
	binary, err := filepath.Abs(binary)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "shardd-overlay-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	tc, overlay, err := prepare(dir, edits)
	if err != nil {
		return err
	}
	// The tag invariants is left out, because Pebble then chooses code paths by the addresses of its iterators.
	cmd := exec.Command(filepath.Join(tc.GOROOT, "bin", "go"),
		"test", "-c", "-vet=off", "-tags=shardd_invariants,pebblegozstd", "-overlay", overlay, "-o", binary, pkg)
	cmd.Dir = filepath.Dir(tc.GOMOD)
	cmd.Env = append(cmd.Environ(), "GOROOT="+tc.GOROOT, "GOTOOLCHAIN=local", "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("build %s with the patched runtime of %s: %w\n%s", pkg, tc.GOVERSION, err, out)
	}
	return nil
}

// Overlay writes the patches into dir, for other go commands. It returns the value of GOROOT, and the file for the flag -overlay.
// The patches do nothing unless SHARDD_SEED is set, so all builds of a CI run can share the compiled packages of the simulator.
func Overlay(dir string) (goroot, overlay string, err error) {
	tc, overlay, err := prepare(dir, nil)
	if err != nil {
		return "", "", err
	}
	return tc.GOROOT, overlay, nil
}

// prepare returns a toolchain that takes overlays, and writes one with the patches and the edits into dir.
func prepare(dir string, edits []Edit) (tc *toolchain, overlay string, err error) {
	tc, err = findToolchain()
	if err != nil {
		return nil, "", err
	}
	if err := tc.leaveModuleCache(); err != nil {
		return nil, "", fmt.Errorf("copy %s out of the module cache: %w", tc.GOVERSION, err)
	}
	sources, err := tc.patchedSources(edits)
	if err != nil {
		return nil, "", err
	}
	overlay, err = writeOverlay(dir, sources)
	return tc, overlay, err
}

// toolchain has the variables of go env.
type toolchain struct{ GOROOT, GOVERSION, GOMODCACHE, GOMOD string }

func findToolchain() (*toolchain, error) {
	out, err := exec.Command("go", "env", "-json", "GOROOT", "GOVERSION", "GOMODCACHE", "GOMOD").Output()
	if err != nil {
		return nil, fmt.Errorf("go env: %w", err)
	}
	tc := new(toolchain)
	return tc, json.Unmarshal(out, tc)
}

// leaveModuleCache switches to a copy of a toolchain that Go has downloaded, because overlays do not apply to the module cache.
// The copy stays in the user's cache directory.
func (tc *toolchain) leaveModuleCache() error {
	if !strings.HasPrefix(tc.GOROOT, tc.GOMODCACHE+string(filepath.Separator)) {
		return nil
	}
	cache, err := os.UserCacheDir()
	if err != nil {
		return err
	}
	cache = filepath.Join(cache, "shardd-replay")
	original := tc.GOROOT
	tc.GOROOT = filepath.Join(cache, tc.GOVERSION)
	if exists(tc.GOROOT) {
		return nil
	}
	if err := os.MkdirAll(cache, 0o755); err != nil {
		return err
	}
	partial, err := os.MkdirTemp(cache, "partial-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(partial)
	if err := os.CopyFS(partial, os.DirFS(original)); err != nil {
		return err
	}
	if err := os.Rename(partial, tc.GOROOT); err != nil && !exists(tc.GOROOT) { // another build may have been quicker
		return err
	}
	return nil
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// patchedSources returns all files of the overlay by their paths.
func (tc *toolchain) patchedSources(edits []Edit) (map[string]string, error) {
	src := filepath.Join(tc.GOROOT, "src")
	sources, err := Apply(src, goEdits())
	if err != nil {
		return nil, fmt.Errorf("a patch does not apply to %s: %w; use the Go of tools/release/toolchain.txt, or adapt internal/test/replay/patches.go",
			tc.GOVERSION, err)
	}
	for name, text := range addedFiles() {
		sources[filepath.Join(src, name)] = text
	}
	ours, err := Apply(filepath.Dir(tc.GOMOD), append(moduleEdits(), edits...))
	if err != nil {
		return nil, fmt.Errorf("a patch does not apply to Shardd: %w; adapt internal/test/replay/patches.go", err)
	}
	maps.Copy(sources, ours)
	return sources, nil
}

// writeOverlay writes the sources into dir, and returns the file for go's flag -overlay. The build cache does not depend on dir.
func writeOverlay(dir string, sources map[string]string) (string, error) {
	replace := map[string]string{}
	for path, text := range sources {
		replace[path] = filepath.Join(dir, fmt.Sprint(len(replace), ".go"))
		if err := os.WriteFile(replace[path], []byte(text), 0o644); err != nil {
			return "", err
		}
	}
	text, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return "", err
	}
	overlay := filepath.Join(dir, "overlay.json")
	return overlay, os.WriteFile(overlay, text, 0o644)
}
