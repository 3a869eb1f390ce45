package main

import (
	"bytes"
	"errors"
	"go/ast"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// metrics compares the names in files that import the Prometheus client: strings in lower case with an underscore. One
// that is put together from parts is told apart by its folder.
func metrics(old, today string) ([]string, error) {
	was, err := metricNames(old)
	if err != nil {
		return nil, err
	}
	if len(was) == 0 {
		return nil, errors.New("no metric found in the release")
	}
	is, err := metricNames(today)
	if err != nil {
		return nil, err
	}
	// A test generates this page from a running node, so it also has the names that the source puts together in other ways.
	page, err := os.ReadFile(filepath.Join(today, "docs", "reference", "metrics.md"))
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, err
	}
	var out []string
	for _, name := range sorted(was) {
		// A part may live on in a whole name elsewhere, such as that of a renamed metric that is still exported.
		dir, part, _ := strings.Cut(name, ": ")
		documented := bytes.Contains(page, []byte("| `"+name+"` |")) || part != "" && bytes.Contains(page, []byte("_"+part+"` |"))
		if !is[name] && !is["shardd_"+filepath.Base(dir)+"_"+part] && !documented {
			out = append(out, name+": removed")
		}
	}
	return out, nil
}

var metricName = regexp.MustCompile(`^[a-z]+(_[a-z0-9]+)+$`)

func metricNames(root string) (map[string]bool, error) {
	out := map[string]bool{}
	err := sources(root, func(path string, f *ast.File) {
		dir, _ := filepath.Rel(root, filepath.Dir(path))
		dir, _, _ = strings.Cut(dir, "/internal/") // a metric may move between the parts of a package
		exports := false
		for _, i := range f.Imports {
			exports = exports || strings.Contains(i.Path.Value, "prometheus/client_golang") ||
				strings.HasSuffix(i.Path.Value, `/promutil"`)
		}
		if top, _, _ := strings.Cut(dir, "/"); !exports || top == "bench" || top == "e2e" {
			return
		}
		ast.Inspect(f, func(n ast.Node) bool {
			if e, ok := n.(ast.Expr); ok {
				if s, ok := text(e); ok && metricName.MatchString(s) {
					if !strings.HasPrefix(s, "shardd_") {
						s = dir + ": " + s
					}
					out[s] = true
				}
			}
			return true
		})
	})
	return out, err
}
