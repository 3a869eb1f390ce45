package main

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/testcluster"
	"github.com/shardd/shardd/node"
)

func TestOlderSpellingsStillWork(t *testing.T) {
	snapshot, err := filepath.Abs(etcdFixture)
	if err != nil {
		t.Fatal(err)
	}
	t.Chdir(t.TempDir())
	testcluster.Run(t, func(t *testing.T) {
		s, files := newSite(t), &vault{t: t, dir: t.TempDir()}
		o := operator{site: s, endpoint: s.startNodes(1, func(c *node.Config) { c.Settings.Backup.Dir = t.TempDir() })[0]}
		for _, command := range []string{
			"init", "put app/a 1", "put true 2", "put etcd 3", "put -- --keys-only 4", "put -- -x 5", "put -- -orders 6",
			"verify --wait", "backup create all",
		} {
			o.run(0, "", command)
		}
		words := strings.NewReplacer("SNAPSHOT", snapshot, "ADDR", o.endpoint, "ROWS", files.file("rows", `{"key":"new","value":"1"}`),
			"RULES", files.file("rules", "rules: []\n"), "ACCESS", files.file("access", "principals: [{name: ops, grants: [{admin: true}]}]\n"))
		digits := regexp.MustCompile(`[\d.]+(ms|s|k)?`) // IDs and times differ between two runs
		for _, tc := range []struct {
			older, current string // current is empty if its output differs
			code           int
			want           string
		}{
			{"scan --prefix app/", "scan app/ --prefix", 0, "^app/a 1$"},
			{"scan --prefix=app/ --keys-only", "scan app/ --prefix --keys-only", 0, "^app/a$"},
			{"--prefix app/ scan -o json", "scan --prefix -o json app/", 0, `^{"key":"app/a"[^{]*$`},
			{"scan --limit 1 --prefix=true", "scan --limit 1 true --prefix", 0, "^true 2$"},
			{"scan --prefix -x", "scan --prefix -- -x", 0, "^-x 5$"},
			{"scan --prefix --keys-only", "scan --prefix -- --keys-only", 0, "^--keys-only 4$"},
			{"scan --hex --prefix 6170", "scan 6170 --prefix --hex", 0, "^6170702f61 31$"},
			{"scan --prefix= app/ b", "scan app/ b", 0, "^app/a 1$"},
			{"scan a --prefix b", "scan a b --prefix", cli.ExitUsage, "not both"},
			{"scan --prefix", "", cli.ExitUsage, "needs a KEY"},
			{"watch --prefix app/ --limit 1", "watch app/ --prefix --limit 1", 0, `^row \d+ app/a 1$`},
			{"export --prefix etcd", "", 0, `"key":"etcd".*exported 1 row`},
			{"export --prefix app/ --format csv", "export app/ --prefix --format csv", 0, "app/a,1.*exported 1 row"},
			{"export --prefix app/ older.jsonl", "export current.jsonl app/ --prefix", 0, "^exported 1 row"},
			{"export older2.jsonl --prefix app/", "export current2.jsonl app/ --prefix", 0, "^exported 1 row"},
			{"export dash.jsonl --prefix -orders", "export dash2.jsonl --prefix -- -orders", 0, "^exported 1 row"},
			{"export dashes.jsonl --prefix --", "export dashes2.jsonl --prefix -- --", 0, "^exported 1 row"},
			{"export --prefix app/ -ojson", "export app/ --prefix -ojson", 0, `"key":"app/a"`},
			{"export --prefix app/ etcd", "export etcd app/ --prefix", cli.ExitUsage, "name the etcd|needs a KEY"},
			{"import ROWS --check", "import ROWS --dry-run", 0, "checked 1 row"},
			{"import --prefix none etcd SNAPSHOT --check", "import etcd SNAPSHOT none --prefix --dry-run", cli.ExitNotFound, "with none"},
			{"txn --check put new 1", "txn --dry-run put new 1", 0, "^put new 1$"},
			{"backup create part --prefix app/", "backup create part app/ --prefix --wait", 0, "is done: 1 row"},
			{"backup restore all --prefix app/ --to-prefix x/ --dry-run", "backup restore all app/ --prefix --to-prefix x/ --dry-run",
				0, `into x/ \.\. x0`},
			{"backup create all --no-wait", "backup create all --wait=false", 0, "is queued"},
			{"backup schedule set --prefix app/ s all -o json", "backup schedule set s all app/ --prefix -o json", 0, `"start": "app/"`},
			{"health --wait 30s", "health --wait --timeout 30s", 0, "^WHERE CHECK STATE DETAIL n1 answers ok"},
			{"health --wait=30s -o json", "health --wait -o json", 0, `"ok": true, "verdict": "healthy"`},
			{"shards describe s9", "shards show s9", cli.ExitNotFound, "s9"},
			{"shards describe s2", "shards show s2", 0, "^shard s2"},
			{"jobs describe j1", "jobs show j1", 0, "^job j1 what verify"},
			{"zones get", "zones show", 0, "^# revision 0"},
			{"zones apply -f RULES --dry-run", "zones apply RULES --dry-run", 0, "nothing changes"},
			{"shards scatter --from a --to b --dry-run", "shards scatter --start a --end b --dry-run", 0, `scatter a \.\. b`},
			{"access explain ops a --to zz", "access explain ops a --end zz", 0, ""},
			{"access diff ACCESS", "", 0, "what changes"},
			{"debug locks s2", "locks s2", 0, "locked"},
			{"init --nodes ADDR", "init ADDR", 0, "existed before"},
			{"help -o wide", "", 0, "Usage"},
			{"shards -o wide", "", 0, "Usage"},
			{"export -o wide", "", cli.ExitUsage, "want text or json"},
			{"get new", "", cli.ExitNotFound, ""}, // no dry run has written the key
		} {
			o.run(tc.code, tc.want, words.Replace(tc.older))
			if tc.current == "" {
				continue
			}
			o.run(tc.code, tc.want, words.Replace(tc.current))
			if strings.Contains(tc.older, ".jsonl") || strings.HasPrefix(tc.older, "health") {
				continue // a second export finds its file, and health reports change
			}
			_, older, _ := s.execute(o.endpoint, strings.Fields(words.Replace(tc.older))...)
			_, current, _ := s.execute(o.endpoint, strings.Fields(words.Replace(tc.current))...)
			if digits.ReplaceAllString(older, "0") != digits.ReplaceAllString(current, "0") {
				t.Errorf("%s prints\n%s\nbut %s prints\n%s", tc.older, older, tc.current, current)
			}
		}
	})
}

func TestHelpAndCompletionOmitOlderSpellings(t *testing.T) {
	for command, older := range map[string]string{
		"shards": "describe", "jobs": "describe", "zones": "  get ", "access": "  diff ", "debug": "  locks ", "import": "--check",
		"txn": "--check", "backup create": "--no-wait", "zones apply": "--file", "scan": "--prefix string", "health": "--wait duration",
	} {
		for _, line := range []string{command + " --help", "__complete " + command + " " + strings.TrimSpace(older)[:3]} {
			code, out, _ := executeOn(t, env.Network{}, "", strings.Fields(line)...)
			if code != 0 || strings.Contains(out, older) || strings.HasPrefix(out, strings.TrimSpace(older)) {
				t.Errorf("%s: exit code %d, or it offers %q:\n%s", line, code, older, out)
			}
		}
	}
}

func TestCommandsUseTheStandardSpellings(t *testing.T) {
	insteadOf := map[string]string{
		"describe": "show", "get": "show", "inspect": "show", "info": "show", "ls": "list", "diff": "apply FILE --dry-run",
		"--check": "--dry-run", "--plan": "--dry-run", "--preview": "--dry-run", "--no-wait": "--wait=false", "--async": "--wait=false",
		"--detach": "--wait=false", "--follow": "--wait", "--force": "--yes",
	}
	var visit func(c *cobra.Command)
	visit = func(c *cobra.Command) {
		topLevel := c.Parent() == c.Root()
		switch standard := insteadOf[c.Name()]; {
		case c.Hidden:
			return
		case topLevel && c.GroupID == "":
			t.Errorf("%s is in no group of the help text", c.CommandPath())
		case !topLevel && standard != "":
			t.Errorf("%s: name it %q", c.CommandPath(), standard)
		case c.Name() == "apply" && (c.Use != "apply FILE" || c.Flag("dry-run") == nil):
			t.Errorf("%s: want the usage \"apply FILE\" and the flag --dry-run", c.CommandPath())
		}
		c.LocalFlags().VisitAll(func(f *pflag.Flag) {
			switch standard := insteadOf["--"+f.Name]; {
			case f.Hidden:
			case (c.Name() == "restore" || c.Name() == "etcd") && f.Name == "follow": // it does not mean --wait
			case c.Name() == "promote" && f.Name == "force": // it does not mean --yes
			case standard != "":
				t.Errorf("%s --%s: use %s", c.CommandPath(), f.Name, standard)
			case slices.Contains([]string{"prefix", "wait", "dry-run", "yes"}, f.Name) && f.Value.Type() != "bool":
				t.Errorf("%s --%s must not take a value", c.CommandPath(), f.Name)
			case f.Name == "prefix" && !regexp.MustCompile(`KEY \[?--prefix`).MatchString(c.Use):
				t.Errorf("%s: the usage line must show KEY --prefix", c.CommandPath())
			}
		})
		for _, sub := range c.Commands() {
			visit(sub)
		}
	}
	visit(newRoot(func(string) string { return "" }, env.Network{}))
}

// Every list is a render.Columns, and each of its columns has a header and a value.
func TestListsHaveCompleteColumns(t *testing.T) {
	files, _ := filepath.Glob("internal/*/*.go")
	positions, columns := token.NewFileSet(), 0
	for _, name := range files {
		source, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		if regexp.MustCompile(`cli\.(Table|Wrapped)\(`).Match(source) && name != "internal/render/list.go" {
			t.Errorf("%s addresses cells by position: use render.Columns", name)
		}
		file, err := parser.ParseFile(positions, name, source, 0)
		if err != nil {
			t.Fatal(err)
		}
		for n := range ast.Preorder(file) {
			list, ok := n.(*ast.CompositeLit)
			if !ok || list.Type == nil || !strings.HasPrefix(strings.TrimPrefix(types.ExprString(list.Type), "render."), "Columns[") {
				continue
			}
			for _, column := range list.Elts {
				fields := map[string]bool{}
				for _, e := range column.(*ast.CompositeLit).Elts {
					if field, ok := e.(*ast.KeyValueExpr); ok {
						fields[types.ExprString(field.Key)] = types.ExprString(field.Value) != "nil"
					}
				}
				if columns++; !fields["Header"] || !fields["Value"] {
					t.Errorf("%s: the column needs a Header and a Value", positions.Position(column.Pos()))
				}
			}
		}
	}
	if columns < 200 {
		t.Errorf("found only %d columns", columns)
	}
}
