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
	"github.com/shardd/shardd/internal/test/testcluster"
)

func TestPrefixIsASwitchForTheLastArgument(t *testing.T) {
	t.Chdir(t.TempDir())
	testcluster.Run(t, func(t *testing.T) {
		run := commandsOnANode(t)
		for _, key := range []string{"users/a", "0", "other"} {
			run(0, "", "put", key, "1")
		}
		for _, tc := range []struct {
			command string
			code    int
			want    string
		}{
			{"export --prefix users out.json", cli.ExitUsage, "takes no value"},
			{"export --prefix users -o json out.json", cli.ExitUsage, "takes no value"},
			{"backup create --prefix users all", cli.ExitUsage, "takes no value"},
			{"export out.json --prefix=users", cli.ExitUsage, "write KEY --prefix"},
			{"scan --prefix=0", cli.ExitUsage, "write KEY --prefix"},
			{"scan --prefix", cli.ExitUsage, "needs a KEY"},
			{"scan a b --prefix", cli.ExitUsage, "not both"},
			{"scan --prefix --keys-only users", 0, "^users/a\n$"},
			{"export a.json users --prefix", 0, "exported 1 row"},
			{"export b.json --prefix users", 0, "exported 1 row"},
		} {
			run(tc.code, tc.want, strings.Fields(tc.command)...)
		}
		if files, _ := filepath.Glob("*"); !slices.Equal(files, []string{"a.json", "b.json"}) {
			t.Errorf("the exports wrote %q", files)
		}
	})
}

func TestACommandWithoutItsGroupLeadsToTheWholeCommand(t *testing.T) {
	for typed, want := range map[string]string{
		"split": "shards split", "split s2 --at m": "shards split", "split --help": "shards split", "move s2 --to n4": "shards move",
		"decommission n3": "nodes decommission", "backup set": "backup schedule set", "shards splt --at m": "shards split",
	} {
		code, stdout, stderr := executeOn(t, env.Network{}, "", strings.Fields(typed)...)
		if code != cli.ExitUsage || stdout != "" || !strings.Contains(stderr, "Did you mean `shardctl "+want+"`?") {
			t.Errorf("%s: exit code %d, %s%s", typed, code, stdout, stderr)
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
