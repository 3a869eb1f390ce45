package main

import (
	"cmp"
	"embed"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"text/template"
)

//go:embed *.tmpl
var templates embed.FS

// The generated text of a page stands between these lines.
const (
	beginMark = "<!-- make bench-figures replaces the text from here on, using bench/publish/pages.tmpl. -->\n"
	endMark   = "<!-- End of the figures. -->\n"
)

const chartPath = "docs/aged.svg"

// render returns the generated text of each file, by its path. It leaves out the parts that are not done.
func render(dir string) (map[string]string, error) {
	r, err := readResults(dir)
	if err != nil {
		return nil, err
	}
	t, err := template.New("").Option("missingkey=error").Funcs(template.FuncMap{
		"n": number, "whole": whole, "title": title, "chart": newChart,
		"div":  func(a, b float64) float64 { return a / b },
		"cell": r.keyspacesCell, "millionCells": millionCells, "millionLoad": millionLoad,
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

// pages returns what the files of the checkout must hold for the complete run in dir.
func pages(root, dir string) (map[string]string, error) {
	if missing := missingParts(dir); len(missing) > 0 {
		return nil, fmt.Errorf("%s lacks the parts %s: run make bench-figures", dir, strings.Join(missing, " "))
	}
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
		before, rest, _ := strings.Cut(string(page), beginMark)
		_, after, found := strings.Cut(rest, endMark)
		if !found {
			return nil, fmt.Errorf("%s has no place for figures: restore the lines %q and %q", path, beginMark, endMark)
		}
		texts[path] = before + beginMark + text + "\n" + endMark + after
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

// comparison is the rate of a load, as a multiple of etcd's.
type comparison struct {
	Load  string
	Ratio float64
}

// Worst returns the published load whose rate compares worst with etcd's.
func (r *results) Worst() (comparison, error) {
	tool, err := r.Tool()
	if err != nil {
		return comparison{}, err
	}
	var all []comparison
	for _, l := range tool {
		all = append(all, comparison{"`" + l.Name + "` of etcd's benchmark", l.Rate.Ratio.Median})
	}
	for _, name := range append(millionCells(), "update", "get", "list") {
		if row, found := r.Keyspaces[name]; found {
			all = append(all, comparison{keyspaceLoad(name), row.Ratio.Median})
		}
	}
	for _, row := range r.Shards {
		all = append(all, comparison{fmt.Sprintf("uniform updates on %.0f shards", row.Shards), row.Ratio.Median})
	}
	for _, row := range cmp.Or(r.Peers, &peers{}).Rows {
		all = append(all, comparison{fmt.Sprintf("%s, clients: %d", title(row.Workload), row.Clients), row.Ratio.Median})
	}
	return slices.MinFunc(all, func(a, b comparison) int { return cmp.Compare(a.Ratio, b.Ratio) }), nil
}

func keyspaceLoad(cell string) string {
	if slices.Contains(millionCells(), cell) {
		return millionLoad(cell) + " in a keyspace of a million keys"
	}
	return cell + "s in a keyspace of one shard"
}

// millionLoad returns the words for one of millionCells.
func millionLoad(cell string) string {
	kind, clients, _ := strings.Cut(strings.TrimPrefix(cell, "million-"), "-")
	switch {
	case kind == "load":
		return "bulk loading"
	case clients == "1":
		return kind + "s by one client"
	}
	return fmt.Sprintf("%ss by %s clients", kind, clients)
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

// whole prints a count, with commas between the thousands.
func whole(v float64) string {
	text := fmt.Sprintf("%.0f", v)
	for i := len(text) - 3; i > 0; i -= 3 {
		text = text[:i] + "," + text[i:]
	}
	return text
}

// title returns the words for a workload, system or fault of bench/peers.
func title(name string) string {
	return cmp.Or(map[string]string{
		"update": "updates", "a": "YCSB A", "c": "YCSB C",
		"shardd": "Shardd", "nats": "NATS KV",
		"disk": "syncs of 300 ms", "cpu": "3 % of a core", "thin": "links of 2 Mbit/s",
		"lossy": "10 % packet loss", "cut": "no link to one of its peers", "mtu": "a path that drops large packets",
		"one-way": "a link that works one way", "disk-and-dead": "syncs of 600 ms, while another is dead",
	}[name], name)
}
