package cli

import (
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

func TestSwitchKeepsTheValueOfItsOlderForm(t *testing.T) {
	for line, want := range map[string]string{
		"export --prefix app/ etcd URL":   "etcd off app/ [URL]",
		"export etcd URL app/ --prefix":   "etcd on  [URL app/]",
		"export FILE --prefix -orders":    "export off -orders [FILE]",
		"export KEY --prefix -ojson":      "export on  [KEY]",
		"export FILE --prefix --":         "export off -- [FILE]",
		"export --prefix -- FILE -o json": "export off -- [FILE]",
		"export --prefix -- -key":         "export on  [-key]",
	} {
		got := ""
		command := func(name string) *cobra.Command {
			c := &cobra.Command{Use: name, Args: cobra.ArbitraryArgs}
			value := c.Flags().String("prefix", "", "")
			flag := MakeSwitch(c, "prefix", "KEY --prefix", 1)
			c.Run = func(_ *cobra.Command, args []string) {
				got = fmt.Sprintf("%s %s %s %v", name, map[bool]string{true: "on", false: "off"}[flag.On], *value, args)
			}
			return c
		}
		root, export := &cobra.Command{Use: "tool"}, command("export")
		root.PersistentFlags().StringP("output", "o", "text", "")
		root.AddCommand(export)
		export.AddCommand(command("etcd"))
		if code := Execute(t.Context(), root, strings.Fields(line), nil, io.Discard, io.Discard); code != ExitOK || got != want {
			t.Errorf("%s: exit code %d, ran %q, want %q", line, code, got, want)
		}
	}
}
