package cli

import (
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

func TestWrongExamplesAreFound(t *testing.T) {
	for example, want := range map[string]string{
		"tool get 'a b' --limit 2 2>log\nX=$(tool get a)": "",
		"":                                 "tool get has no example",
		"tool":                             "tool get has no example",
		"tool gte a":                       "unknown command",
		"tool get a b":                     "accepts 1 arg",
		"tool get a --limit many":          "invalid argument",
		"tool get a | tool get b --limt 2": "unknown flag",
	} {
		err := CheckExamples(func() *cobra.Command {
			root := &cobra.Command{Use: "tool"}
			get := &cobra.Command{Use: "get KEY", Example: example, Args: cobra.ExactArgs(1), Run: func(*cobra.Command, []string) {
				t.Error("the command has run")
			}}
			get.Flags().Int("limit", 0, "")
			root.AddCommand(get)
			return root
		})
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v, want %q", example, err, want)
		}
	}
}
