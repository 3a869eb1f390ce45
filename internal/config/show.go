package config

import (
	"cmp"
	"fmt"
	"io"
	"strings"

	"go.yaml.in/yaml/v3"
)

// Dump writes the settings as a YAML file that Load reads back: each with its reason and where the value came from.
func Dump(w io.Writer, table []*Setting) error {
	var b strings.Builder
	for i, s := range table {
		if i > 0 {
			b.WriteByte('\n')
		}
		for _, line := range wrap(s.help(), 100) {
			b.WriteString("# " + line + "\n")
		}
		text, err := yaml.Marshal(map[string]string{s.Name: s.Value.String()})
		if err != nil {
			return err
		}
		line := strings.TrimSpace(string(text))
		if s.Why != "" {
			line += " # " + s.Why
		} else if s.From != FromDefault {
			line += " # " + string(s.From)
		}
		b.WriteString(line + "\n")
	}
	_, err := io.WriteString(w, b.String())
	return err
}

// Markdown writes the reference page of all settings.
func Markdown(w io.Writer) error {
	var b strings.Builder
	b.WriteString(`# Settings of shardd

<!-- Written by "go test ./internal/config -update" from the table in internal/config; do not edit. -->

A setting has the same name in every source. Later sources override earlier ones:

1. the default,
2. the YAML file given by ` + "`--config FILE` or `SHARDD_CONFIG`" + `, as ` + "`name: value`" + `,
3. the environment variable,
4. the flag ` + "`--name`" + `.

A name that is not on this page is rejected, and the error suggests the closest name. ` + "`shardd config check`" + ` validates
the settings. ` + "`shardd config dump`" + ` prints them as a settings file, with their help texts and the source of each
value. Durations accept ms, s, m and h. Sizes accept Ki, Mi, Gi and Ti, as in Kubernetes. All units are powers of 1024, so 1Gi, 1GiB,
1G and 1GB are the same. A size without a unit is in bytes.

A number without a range must not be negative. A meaning that is given for 0 or -1 also holds outside the range.
`)
	group := ""
	for _, s := range Table(&Config{}) {
		if s.Group != group {
			group = s.Group
			fmt.Fprintf(&b, "\n## %s\n\n| setting | variable | value | default | description |\n|---|---|---|---|---|\n", group)
		}
		fmt.Fprintf(&b, "| `%s` | `%s` | %s | %s | %s |\n", s.Name, s.Env(),
			strings.ReplaceAll(s.Value.Type(), "|", " or "), cmp.Or(s.def, "none"), s.help())
	}
	_, err := io.WriteString(w, b.String())
	return err
}

// Usage lists the flags of the settings by group, in lines of at most width characters. The first group has whole descriptions,
// and the others have one sentence for each setting.
func Usage(width int) string {
	const indent = 32
	var b strings.Builder
	table := Table(&Config{})
	for i, s := range table {
		if i == 0 || s.Group != table[i-1].Group {
			fmt.Fprintf(&b, "\n%s:\n", s.Group)
		}
		flag, text := "  --"+s.Name, s.help()
		if !s.Value.IsBoolFlag() {
			flag += " " + s.Value.Type()
		}
		if s.Group != table[0].Group {
			text = strings.SplitAfter(s.Doc, ". ")[0]
		}
		if !s.Value.get().IsZero() {
			text += " Default: " + s.def + "."
		}
		if len(flag) > indent-2 {
			b.WriteString(flag + "\n")
			flag = ""
		}
		for _, line := range wrap(strings.ReplaceAll(text, "`", `"`), width-indent) {
			fmt.Fprintf(&b, "%-*s%s\n", indent, flag, line)
			flag = ""
		}
	}
	return b.String()
}

func wrap(text string, width int) []string {
	var lines []string
	line := ""
	for _, word := range strings.Fields(text) {
		if line != "" && len(line)+1+len(word) > width {
			lines = append(lines, line)
			line = ""
		}
		if line != "" {
			line += " "
		}
		line += word
	}
	return append(lines, line)
}
