package main

import (
	"cmp"
	"embed"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"strings"
	"text/template"
)

//go:embed *.tmpl
var templates embed.FS

// The generated text of a page stands between these lines.
const (
	beginMarker = "<!-- make bench-figures replaces the text from here on, using bench/publish/pages.tmpl. -->\n"
	endMarker   = "<!-- End of the figures. -->\n"
)

const chartPath = "docs/aged.svg"

// render returns the generated text of each file, by its path. It leaves out the parts that are not done.
func render(dir string) (map[string]string, error) {
	r, err := readResults(dir)
	if err != nil {
		return nil, err
	}
	t, err := template.New("").Option("missingkey=error").Funcs(template.FuncMap{
		"n": number, "whole": whole, "rough": rough, "title": title, "chart": newChart,
		"div":  func(a, b float64) float64 { return a / b },
		"mul":  func(a, b float64) float64 { return a * b },
		"cell": r.keyspacesCell,
	}).ParseFS(templates, "*.tmpl")
	if err != nil {
		return nil, err
	}
	texts := map[string]string{}
	for _, path := range []string{"README.md", "docs/performance.md", "docs/howto/sizing.md", chartPath} {
		var text strings.Builder
		if err := t.ExecuteTemplate(&text, path, r); err != nil {
			return nil, err
		}
		texts[path] = strings.TrimSpace(text.String()) + "\n"
	}
	return texts, nil
}

// pages returns what the files of the checkout must hold for the results in dir.
func pages(root, dir string) (map[string]string, error) {
	texts, err := render(dir)
	if err != nil {
		return nil, err
	}
	for path, text := range texts {
		if path == chartPath {
			continue
		}
		page, err := os.ReadFile(filepath.Join(root, path))
		if err != nil {
			return nil, err
		}
		before, rest, _ := strings.Cut(string(page), beginMarker)
		_, after, found := strings.Cut(rest, endMarker)
		if !found {
			return nil, fmt.Errorf("%s has no place for figures: restore the lines %q and %q", path, beginMarker, endMarker)
		}
		texts[path] = before + beginMarker + text + "\n" + endMarker + after
	}
	return texts, nil
}

func writePages(root, dir string) error {
	texts, err := pages(root, dir)
	for path, text := range texts {
		fmt.Println("Writing", path)
		err = errors.Join(err, os.WriteFile(filepath.Join(root, path), []byte(text), 0o644))
	}
	return err
}

func (r *results) keyspacesCell(name string) (keyspacesRow, error) {
	row, found := r.Keyspaces[name]
	if !found {
		return row, fmt.Errorf("the results of keyspaces have no cell %q", name)
	}
	return row, nil
}

// number prints a figure with two decimals below 1, one below 10, and none from there on.
func number(v float64) (string, error) {
	switch {
	case math.IsNaN(v) || math.IsInf(v, 0):
		return "", errors.New("a figure is divided by a result of 0")
	case v == 0 || v >= 9.95:
		return whole(v), nil
	case v >= 0.995:
		return fmt.Sprintf("%.1f", v), nil
	}
	return fmt.Sprintf("%.2f", v), nil
}

// rough rounds a positive figure down to two digits, for a rule of thumb.
func rough(v float64) float64 {
	unit := math.Pow(10, math.Floor(math.Log10(v))-1)
	return math.Floor(v/unit) * unit
}

// whole prints a count, with commas between the thousands.
func whole(v float64) string {
	text := fmt.Sprintf("%.0f", v)
	for i := len(text) - 3; i > 0; i -= 3 {
		text = text[:i] + "," + text[i:]
	}
	return text
}

// title returns the words for a workload or system of bench/peers.
func title(name string) string {
	return cmp.Or(map[string]string{
		"update": "updates", "a": "YCSB A", "c": "YCSB C",
		"shardd": "Shardd", "nats": "NATS KV",
	}[name], name)
}
