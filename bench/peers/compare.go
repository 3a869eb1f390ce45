package main

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// standing is what one system needs for the same work as the others, and its ratios to etcd.
type standing struct {
	System  string `json:"system"`
	Version string `json:"version"`
	Repeats int    `json:"repeats"`
	// PutP50 is of one client, UpdateCPU of 256, both in microseconds.
	PutP50    relative `json:"one_client_put_p50_us"`
	UpdateCPU relative `json:"server_cpu_us_per_update"`
	// Memory is at equal work but for End, up to which the faster system has done more.
	Loaded    relative `json:"rss_mib_after_load"`
	Updated   relative `json:"rss_mib_after_updates"`
	Anonymous relative `json:"anonymous_mib_after_updates"`
	End       relative `json:"rss_mib_at_end"`
	// Cells are given for the systems that Rows does not have.
	Cells []peerRow `json:"cells,omitempty"`
}

// relative is a figure and its ratio to etcd's; either is zero if it was not measured.
type relative struct {
	Value stat `json:"value"`
	Ratio stat `json:"ratio_to_etcd"`
}

// peerRow is one cell of a further system.
type peerRow struct {
	Workload string `json:"workload"`
	Clients  int    `json:"clients"`
	figures
	OverEtcd   stat `json:"throughput_ratio_to_etcd"`
	SharddOver stat `json:"shardd_throughput_ratio"`
}

func throughput(c cell) float64 { return c.Report.Total.OpsPerSec }

func standings(all []repeatResult) (out []standing) {
	for _, c := range contenders() {
		s := standing{System: c.name}
		for _, r := range all {
			if r.System == c.name {
				s.Version, s.Repeats = r.Version, s.Repeats+1
			}
		}
		if s.Repeats == 0 {
			continue
		}
		of := func(spec cellSpec, get func(cell) float64) relative {
			own := pick(all, c.name, spec)
			return relative{statOf(values(own, get)), ratio(pick(all, "etcd", spec), own, get)}
		}
		s.PutP50 = of(cellSpec{"update", 1}, func(c cell) float64 { return c.Report.Total.Latency.P50 })
		s.UpdateCPU = of(cellSpec{"update", 256}, func(c cell) float64 { return c.ServerCPU })
		s.Loaded = memoryOf(all, c.name, func(m memory) uint64 { return m.Loaded })
		s.Updated = memoryOf(all, c.name, func(m memory) uint64 { return m.Updated })
		s.Anonymous = memoryOf(all, c.name, func(m memory) uint64 { return m.Anonymous })
		s.End = memoryOf(all, c.name, func(m memory) uint64 { return m.End })
		for _, spec := range specs() {
			if own := pick(all, c.name, spec); c.further && len(own) > 0 {
				s.Cells = append(s.Cells, peerRow{Workload: spec.Workload, Clients: spec.Clients, figures: sum(own),
					OverEtcd: ratio(pick(all, "etcd", spec), own, throughput), SharddOver: ratio(own, pick(all, "shardd", spec), throughput)})
			}
		}
		out = append(out, s)
	}
	return out
}

func memoryOf(all []repeatResult, system string, at func(memory) uint64) relative {
	cells := map[string][]cell{}
	for _, r := range all {
		if rss := at(r.Memory); rss > 0 {
			cells[r.System] = append(cells[r.System], cell{Repeat: r.Repeat, RSS: rss})
		}
	}
	mib := func(c cell) float64 { return float64(c.RSS) / (1 << 20) }
	return relative{statOf(values(cells[system], mib)), ratio(cells["etcd"], cells[system], mib)}
}

func (r relative) text(format string, unit float64) string {
	if r.Value.Median == 0 {
		return "-"
	}
	text := fmt.Sprintf(format, r.Value.Median/unit)
	if r.Ratio.Median > 0 {
		text += fmt.Sprintf(" (%.2f)", r.Ratio.Median)
	}
	return text
}

func (r *results) writeStandings(b *strings.Builder) {
	if len(r.Systems) == 0 {
		return
	}
	fmt.Fprintf(b, "\nIn brackets: the ratio to etcd. Memory is the three resident sets, mapped files included. After the load and after "+
		"the %d updates that follow it, all systems have done the same work; at the end the faster has done more, and not all have "+
		"run the same cells.\n\n", r.Config.Updates)
	b.WriteString("| system | put p50, one client | server CPU per update, 256 clients | memory after the load | after the updates | " +
		"the same without mapped files | at the end |\n")
	b.WriteString("|---|--:|--:|--:|--:|--:|--:|\n")
	for _, s := range r.Systems {
		fmt.Fprintf(b, "| %s | %s | %s | %s | %s | %s | %s |\n", contenderOf(s.System).title, s.PutP50.text("%.2f ms", 1000),
			s.UpdateCPU.text("%.0f us", 1), s.Loaded.text("%.0f MiB", 1), s.Updated.text("%.0f MiB", 1),
			s.Anonymous.text("%.0f MiB", 1), s.End.text("%.0f MiB", 1))
	}
	if slices.ContainsFunc(r.Systems, func(s standing) bool { return len(s.Cells) > 0 }) {
		b.WriteString("\n| system | workload | clients | ops/s | over etcd | Shardd over it | p50 | p99 | " +
			"server CPU us/op | client CPU us/op | errors |\n")
		b.WriteString("|---|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|\n")
	}
	for _, s := range r.Systems {
		for _, w := range s.Cells {
			fmt.Fprintf(b, "| %s | %s | %d | %.0f | %s | %s | %.2f ms | %.2f ms | %.1f | %.1f | %d |\n", contenderOf(s.System).title,
				label(w.Workload), w.Clients, w.OpsPerSec.Median, w.OverEtcd.spread(), w.SharddOver.spread(), w.P50.Median/1000,
				w.P99.Median/1000, w.ServerCPU.Median, w.ClientCPU.Median, w.Errors)
		}
	}
	b.WriteString("\n| system | repeats | set-up | a write is acknowledged when | gets | scans |\n|---|--:|---|---|---|---|\n")
	for _, s := range r.Systems {
		c := contenderOf(s.System)
		c.scans = cmp.Or(c.scans, "none in the order of keys, so no YCSB E")
		fmt.Fprintf(b, "| %s %s | %d | %s | %s | %s | %s |\n", c.title, s.Version, s.Repeats, c.setup, c.writes, c.reads, c.scans)
	}
	b.WriteString("\nYCSB F is a get and then an unconditional put in every system.\n")
}
