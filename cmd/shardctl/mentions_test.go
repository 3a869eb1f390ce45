package main

import (
	"bytes"
	"fmt"
	"go/scanner"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
)

var (
	// A mention ends where its quotation, its line, its clause or its shell command does.
	mention     = regexp.MustCompile("(?m)([`\"]|^ {2,}(?:\\$ )?(?:\\./)?)?\\bshardctl ([^`\"\n;:|#()]*)")
	commandWord = regexp.MustCompile(`^[a-z][a-z-]*$`)
	flagWord    = regexp.MustCompile(`^--([a-z][a-z0-9-]*)`)
)

// checkMention says which word after "shardctl" is no command or flag. In prose, the first word need not be a command.
func checkMention(root *cobra.Command, words []string, prose bool) error {
	c := root
	for ; len(words) > 0 && commandWord.MatchString(words[0]); words = words[1:] {
		at := slices.IndexFunc(c.Commands(), func(sub *cobra.Command) bool { return sub.Name() == words[0] || sub.HasAlias(words[0]) })
		if at >= 0 {
			c = c.Commands()[at]
			continue
		}
		if c == root && prose {
			return nil
		}
		if !c.Runnable() {
			return fmt.Errorf("%s has no command %s", c.CommandPath(), words[0])
		}
		break
	}
	for _, w := range words {
		if m := flagWord.FindStringSubmatch(w); m != nil && c != root && m[1] != "help" && c.Flag(m[1]) == nil {
			return fmt.Errorf("%s has no flag --%s", c.CommandPath(), m[1])
		}
		if w == "shardd" || prose && (strings.HasSuffix(w, ",") || strings.HasSuffix(w, ".")) {
			break
		}
	}
	return nil
}

// stringsIn returns the string literals of a Go file.
func stringsIn(source []byte) (out []string) {
	var s scanner.Scanner
	s.Init(token.NewFileSet().AddFile("", -1, len(source)), source, nil, 0)
	for _, tok, lit := s.Scan(); tok != token.EOF; _, tok, lit = s.Scan() {
		if tok == token.STRING {
			text, _ := strconv.Unquote(lit)
			out = append(out, text)
		}
	}
	return out
}

// Hazard: a how-to, a runbook or an error message tells an operator to run a command that does not exist.
func TestCommandsThatPagesAndMessagesNameExist(t *testing.T) {
	if testing.Short() {
		t.Skip("reads the whole repository")
	}
	root, checked := newRoot(func(string) string { return "" }, env.Network{}), 0
	for _, dir := range []string{"docs/howto", "docs/runbooks", "docs/tutorial", "client", "cmd", "engine", "internal", "node", "placement", "shard"} {
		err := filepath.WalkDir(filepath.Join("../..", dir), func(path string, _ fs.DirEntry, err error) error {
			isGo := strings.HasSuffix(path, ".go") && !strings.HasSuffix(path, "_test.go")
			if err != nil || !isGo && !strings.HasSuffix(path, ".md") {
				return err
			}
			file, err := os.ReadFile(path)
			if err != nil || !bytes.Contains(file, []byte("shardctl ")) {
				return err
			}
			texts := []string{string(file)}
			if isGo {
				texts = stringsIn(file)
			}
			for _, text := range texts {
				for _, m := range mention.FindAllStringSubmatch(text, -1) {
					checked++
					if err := checkMention(root, strings.Fields(m[2]), m[1] == ""); err != nil {
						t.Errorf("%s: %q: %v", path, m[0], err)
					}
				}
			}
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	if checked < 500 {
		t.Errorf("only %d mentions were found", checked)
	}
}
