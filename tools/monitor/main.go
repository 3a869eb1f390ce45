// Command monitor writes the Grafana dashboard, docs/monitoring/dashboard.json, from the table in panels.go:
//
//	go run -C tools/monitor .
//
// Its tests check the expressions of the dashboard and of the alerts against docs/reference/metrics.md, which a test of the
// node keeps true.
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"os"
)

// docs is the folder of the pages, from this one.
const docs = "../../docs/"

const dashboardFile = docs + "monitoring/dashboard.json"

func main() {
	b, err := dashboard()
	if err == nil {
		err = os.WriteFile(dashboardFile, b, 0o644)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "monitor:", err)
		os.Exit(1)
	}
}

type object = map[string]any

// width is that of Grafana's grid.
const width = 24

// dashboard returns the dashboard as Grafana imports it.
func dashboard() ([]byte, error) {
	source := object{"type": "prometheus", "uid": "${source}"}
	var panels []object
	x, y, height := 0, 0, 0
	add := func(p object, w, h int) {
		if x+w > width {
			x, y = 0, y+height
		}
		p["id"], p["gridPos"] = len(panels)+1, object{"x": x, "y": y, "w": w, "h": h}
		x, height = x+w, h
		panels = append(panels, p)
	}
	for _, r := range rows {
		x = width // begins a line
		add(object{"type": "row", "title": r.title, "collapsed": false, "panels": []object{}}, width, 1)
		for _, p := range r.panels {
			w, h := 8, 8
			if p.bad != 0 || r.stats {
				w, h = 3, 4
			}
			out := p.object(r.stats)
			out["datasource"] = source
			add(out, w, h)
		}
	}
	variable := func(name, label, query string, more object) object {
		v := object{
			"type": "query", "name": name, "label": label, "datasource": source, "refresh": 2, "sort": 1,
			"definition": query, "query": object{"query": query, "refId": name},
		}
		maps.Copy(v, more)
		return v
	}
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false)
	e.SetIndent("", " ")
	err := e.Encode(object{
		"uid": "shardd", "title": "Shardd", "tags": []string{"shardd"}, "schemaVersion": 42, "version": 1, "editable": true,
		"refresh": "30s", "time": object{"from": "now-1h", "to": "now"}, "graphTooltip": 1, "timezone": "browser",
		"description": "Written by \"go run -C tools/monitor .\" of Shardd.",
		"templating": object{"list": []object{
			{"type": "datasource", "name": "source", "label": "Prometheus", "query": "prometheus"},
			variable("cluster", "Cluster", "label_values(shardd_node_cluster_version, job)", nil),
			variable("node", "Node", `label_values(shardd_node_cluster_version{job="$cluster"}, instance)`,
				object{"multi": true, "includeAll": true, "allValue": ".*", "current": object{"text": []string{"All"}, "value": []string{"$__all"}}}),
		}},
		"panels": panels,
	})
	return b.Bytes(), err
}

// object returns a panel without its place.
func (p *panel) object(stat bool) object {
	var targets []object
	for i, q := range p.queries {
		targets = append(targets, object{
			"refId": string(rune('A' + i)), "expr": q.full(), "legendFormat": q.legend, "range": !stat, "instant": stat,
		})
	}
	steps := []object{{"color": "green", "value": nil}}
	if p.bad != 0 {
		steps = append(steps, object{"color": "red", "value": p.bad})
	}
	if p.bad < 0 { // bad is below
		steps = []object{{"color": "red", "value": nil}, {"color": "green", "value": -p.bad}}
	}
	defaults := object{"unit": p.unit, "thresholds": object{"mode": "absolute", "steps": steps}}
	out := object{"title": p.title, "description": p.help, "targets": targets}
	if stat {
		out["type"] = "stat"
		out["options"] = object{"colorMode": "background", "graphMode": "none", "reduceOptions": object{"calcs": []string{"lastNotNull"}}}
		if p.bad == 0 {
			out["options"].(object)["colorMode"] = "none"
		}
	} else {
		out["type"] = "timeseries"
		defaults["min"] = 0
		defaults["custom"] = object{"fillOpacity": 5, "showPoints": "never"}
		out["options"] = object{
			"legend":  object{"displayMode": "list", "placement": "bottom", "showLegend": true},
			"tooltip": object{"mode": "multi", "sort": "desc"},
		}
	}
	out["fieldConfig"] = object{"defaults": defaults, "overrides": []object{}}
	return out
}
