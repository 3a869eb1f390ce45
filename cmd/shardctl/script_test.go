package main

import (
	"io"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/testcluster"
)

// runScript runs a script inside the test's bubble, with the given variables. A real process cannot reach a network in
// memory, so the script runs shardctl in this process, with these commands in place of exec:
//
//	[!] run shardctl ARG... [<FILE]   wants exit code 0, or with ! any other; FILE is the standard input
//	code N shardctl ARG...            wants exit code N
//	until PATTERN shardctl ARG...     repeats the command until a line of its output matches, for at most a minute
func runScript(t *testing.T, file string, nw env.Network, vars map[string]string) {
	file, err := filepath.Abs(file)
	if err != nil {
		t.Fatal(err)
	}
	execute := func(ts *testscript.TestScript, args []string) (code int, stdout, stderr string) {
		if len(args) == 0 || args[0] != "shardctl" {
			ts.Fatalf("want shardctl and its arguments, got %q", args)
		}
		input := ""
		if name, ok := strings.CutPrefix(args[len(args)-1], "<"); ok {
			input, args = ts.ReadFile(name), args[:len(args)-1]
		}
		var out, errOut locked
		code = cli.Execute(t.Context(), newRoot(ts.Getenv, nw, args[1:]...), args[1:], strings.NewReader(input), &out, &errOut)
		return code, out.b.String(), errOut.b.String()
	}
	show := func(ts *testscript.TestScript, stdout, stderr string) {
		io.WriteString(ts.Stdout(), stdout)
		io.WriteString(ts.Stderr(), stderr)
	}
	testscript.RunT(inBubble{t}, testscript.Params{
		Files: []string{file}, UpdateScripts: *update, RequireExplicitExec: true,
		Setup: func(e *testscript.Env) error {
			t.Chdir(e.WorkDir)
			for name, value := range vars {
				e.Setenv(name, value)
			}
			e.Setenv("SHARDCTL_CONFIG", filepath.Join(e.WorkDir, "contexts.yaml"))
			return nil
		},
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"run": func(ts *testscript.TestScript, neg bool, args []string) {
				code, stdout, stderr := execute(ts, args)
				if show(ts, stdout, stderr); (code != 0) != neg {
					ts.Fatalf("unexpected exit code %d", code)
				}
			},
			"code": func(ts *testscript.TestScript, _ bool, args []string) {
				code, stdout, stderr := execute(ts, args[1:])
				if show(ts, stdout, stderr); strconv.Itoa(code) != args[0] {
					ts.Fatalf("exit code %d, want %s", code, args[0])
				}
			},
			"until": func(ts *testscript.TestScript, _ bool, args []string) {
				want, err := regexp.Compile("(?m)" + args[0])
				ts.Check(err)
				for start := time.Now(); ; time.Sleep(pollInterval) {
					_, stdout, stderr := execute(ts, args[1:])
					if want.MatchString(stdout + stderr) {
						return
					}
					if time.Since(start) > time.Minute {
						show(ts, stdout, stderr)
						ts.Fatalf("nothing matches %s", args[0])
					}
				}
			},
		},
	})
}

// pollInterval is the pause before a test repeats a command.
const pollInterval = 250 * time.Millisecond

// inBubble makes testscript run a script in the test itself, because a bubble allows neither subtests nor Parallel.
type inBubble struct{ *testing.T }

func (t inBubble) Run(_ string, f func(testscript.T)) { f(t) }

func (inBubble) Parallel() {}

func (inBubble) Verbose() bool { return testing.Verbose() }

// nodesFor starts the nodes that a script in testdata/cluster needs, and returns the variables that name them.
func (s site) nodesFor(script string) map[string]string {
	switch script {
	case "driver":
		all := s.startNodes(1, drivenIn("a"))
		for _, zone := range []string{"b", "c", "d"} {
			all = append(all, s.startNodes(1, drivenIn(zone), joining(all[0]))...)
		}
		return map[string]string{"FOUNDER": all[0], "DRIVEN": strings.Join(all, ",")}
	case "grow":
		first := s.startNodes(1)[0]
		return map[string]string{"ALONE": first, "GROWN": strings.Join(append(s.startNodes(2, joining(first)), first), ",")}
	}
	addrs := s.startNodes(3)
	return map[string]string{
		"SHARDCTL_ENDPOINTS": strings.Join(addrs, ","), "FIRST": addrs[0], "OTHER": s.startNodes(1)[0], "GONE": s.refusing(),
	}
}

func TestScriptsWithACluster(t *testing.T) { runScripts(t, "testdata/cluster", site.nodesFor) }

// runScripts runs each script in dir as a subtest, in virtual time and on a site of its own. setup starts what a script
// needs there, and returns its variables.
func runScripts(t *testing.T, dir string, setup func(s site, script string) map[string]string) {
	files, err := filepath.Glob(dir + "/*.txt")
	if err != nil || len(files) == 0 {
		t.Fatalf("no scripts: %v", err)
	}
	for _, file := range files {
		name := strings.TrimSuffix(filepath.Base(file), ".txt")
		t.Run(name, func(t *testing.T) {
			testcluster.Run(t, func(t *testing.T) {
				s := newSite(t)
				runScript(t, file, networkOf(s.Dial), setup(s, name))
			})
		})
	}
}
