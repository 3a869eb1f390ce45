package e2e

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/test/testutil"
)

// TestThePageOnSecurityWorksAsPrinted types every command of the page into one shell, in a folder with the binaries.
func TestThePageOnSecurityWorksAsPrinted(t *testing.T) {
	parallel(t)
	if _, err := exec.LookPath("openssl"); err != nil {
		t.Skip("the page has commands of openssl, which is not installed")
	}
	root, err := harness.ModuleRoot()
	if err != nil {
		t.Fatal(err)
	}
	text, err := os.ReadFile(filepath.Join(root, "docs", "howto", "secure.md"))
	if err != nil {
		t.Fatal(err)
	}
	page := onFreePorts(t, string(text))
	commands := commandsOf(page)
	if n := strings.Count(commands, "shardctl "); n < 15 {
		t.Fatalf("only %d commands found:\n%s", n, commands)
	}
	followPage(t, root, page, "PATH=$PWD:$PATH\n"+commands) // the page assumes installed programs
}

func TestTheFirstProgramWorksAsPrinted(t *testing.T) {
	parallel(t)
	root := testutil.Result(harness.ModuleRoot())(t)
	read := func(name string) string { return string(testutil.Result(os.ReadFile(filepath.Join(root, name)))(t)) }
	source := read("client/examples/hello/main.go")
	if !strings.Contains(read("README.md"), "```go\n"+source[strings.Index(source, "func main"):]+"```") {
		t.Error("the README shows another program than the example has")
	}
	addr := harness.FreePorts(t, 1)[0]
	page := "`hello/main.go`\n```go\n" + address.ReplaceAllString(source, addr) + "```"
	followPage(t, root, page, strings.ReplaceAll(`
		./shardd start --data-dir data/first --listen ADDRESS --disk-reserve=-1 2>shardd.log &
		./shardctl init --endpoints ADDRESS
		./shardctl put user/1 ada --endpoints ADDRESS
		go run ./hello >hello.out
		printf 'user/1 = ada\nuser/2 = tom\nuser/added = 1\n' | diff - hello.out
		kill $! && wait`, "ADDRESS", addr))
}

// followPage types commands in a folder with the binaries and the programs of a page.
func followPage(t *testing.T, root, page, commands string) {
	t.Helper()
	b := binaries(t)
	dir := t.TempDir()
	for name, binary := range map[string]string{"shardd": b.Shardd, "shardctl": b.Shardctl} {
		if err := os.Symlink(binary, filepath.Join(dir, name)); err != nil {
			t.Fatal(err)
		}
	}
	writePrograms(t, root, dir, page)
	out, err := typed(t, dir, commands)
	if err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
}

var (
	fence   = regexp.MustCompile("(?ms)^```$\n(.*?)^```$")
	program = regexp.MustCompile("(?ms)`([a-z/]+\\.go)`[^`]*^```go$\n(.*?)^```$")
	address = regexp.MustCompile(`127\.0\.0\.1:74\d\d`)
)

// writePrograms puts the Go programs of a page where the text above them says, in a module that uses this checkout.
func writePrograms(t *testing.T, root, dir, page string) {
	t.Helper()
	found := program.FindAllStringSubmatch(page, -1)
	if len(found) == 0 {
		t.Fatal("the page has no Go program")
	}
	files := map[string]string{"go.mod": "", "go.sum": ""}
	for name := range files {
		text, err := os.ReadFile(filepath.Join(root, name))
		if err != nil {
			t.Fatal(err)
		}
		files[name] = string(text)
	}
	const module = "github.com/shardd/shardd"
	files["go.mod"] = strings.Replace(files["go.mod"], "module "+module, "module page", 1) +
		"\nrequire " + module + " v0.0.0\n\nreplace " + module + " => " + root + "\n"
	for _, m := range found {
		files[m[1]] = m[2]
	}
	for name, text := range files {
		name = filepath.Join(dir, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(name), 0o755), os.WriteFile(name, []byte(text), 0o644)); err != nil {
			t.Fatal(err)
		}
	}
}

// onFreePorts replaces the ports of a page, since something else may listen there.
func onFreePorts(t *testing.T, page string) string {
	t.Helper()
	printed := slices.Compact(slices.Sorted(slices.Values(address.FindAllString(page, -1))))
	var pairs []string
	for i, free := range harness.FreePorts(t, len(printed)) {
		pairs = append(pairs, printed[i], free)
	}
	return strings.NewReplacer(pairs...).Replace(page)
}

// commandsOf returns what a page tells its reader to type: blocks that are indented by four blanks, or fenced without a
// language.
func commandsOf(page string) string {
	page = fence.ReplaceAllStringFunc(program.ReplaceAllString(page, ""), func(block string) string {
		lines := strings.Split(fence.FindStringSubmatch(block)[1], "\n")
		return "    " + strings.Join(lines, "\n    ")
	})
	var out strings.Builder
	for line := range strings.Lines(page) {
		if command, ok := strings.CutPrefix(line, "    "); ok {
			out.WriteString(command)
		}
	}
	return out.String()
}

// longest is more than a page takes, on a busy machine too: each of its commands has its own time-out.
const longest = 8 * time.Minute

// typed runs commands in one shell, which ends at the first that fails, and with it what they leave running.
func typed(t *testing.T, dir, commands string) (output string, err error) {
	t.Helper()
	log, err := os.Create(filepath.Join(t.TempDir(), "output"))
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	shell := exec.Command("bash", "-eux", "-o", "pipefail", "-c", commands)
	shell.Dir, shell.Stdout, shell.Stderr = dir, log, log
	shell.Env = append(harness.CleanEnv(), "SHARDCTL_CONFIG="+filepath.Join(dir, "contexts.yaml"))
	shell.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if err := shell.Start(); err != nil {
		t.Fatal(err)
	}
	group := -shell.Process.Pid
	late := time.AfterFunc(longest, func() { _ = syscall.Kill(group, syscall.SIGKILL) })
	defer late.Stop()
	err = shell.Wait()
	_ = syscall.Kill(group, syscall.SIGKILL) // nobody is left in it if all went well
	text, readErr := os.ReadFile(log.Name())
	if readErr != nil {
		t.Fatal(readErr)
	}
	return string(text), err
}
