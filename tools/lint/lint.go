package main

import (
	"fmt"
	"go/token"
	"slices"
	"strings"

	"golang.org/x/tools/go/analysis"
	"golang.org/x/tools/go/analysis/checker"
	"golang.org/x/tools/go/analysis/suite/vet"
	"golang.org/x/tools/go/packages"
	"honnef.co/go/tools/simple"
	"honnef.co/go/tools/staticcheck"
	"honnef.co/go/tools/stylecheck"
	"honnef.co/go/tools/unused"
)

func analyzers() []*analysis.Analyzer {
	all := append(slices.Clone(vet.Suite), unused.Analyzer.Analyzer)
	for _, a := range slices.Concat(staticcheck.Analyzers, simple.Analyzers, stylecheck.Analyzers) {
		if !a.Doc.NonDefault {
			all = append(all, a.Analyzer)
		}
	}
	return all
}

// lint returns the sorted findings in the module in dir.
func lint(dir string) ([]string, error) {
	roots, err := load(dir)
	if err != nil {
		return nil, err
	}
	graph, err := checker.Analyze(analyzers(), roots, nil)
	if err != nil {
		return nil, err
	}
	var findings []string
	for _, action := range graph.Roots {
		p, check := action.Package, action.Analyzer.Name
		if action.Err != nil {
			return nil, fmt.Errorf("%s: %w", action, action.Err)
		}
		report := func(at token.Position, message string) {
			if !inGeneratedFile(p, at) && !isIgnored(p, at, check) {
				findings = append(findings, fmt.Sprintf("%s: %s (%s)", at, message, check))
			}
		}
		for _, d := range action.Diagnostics {
			report(p.Fset.Position(d.Pos), d.Message)
		}
		if result, ok := action.Result.(unused.Result); ok {
			for _, object := range result.Unused {
				report(object.Position, object.Kind+" "+object.Name+" is unused")
			}
		}
	}
	slices.Sort(findings)
	return findings, nil
}

// isIgnored reports whether staticcheck's directive for the check stands on the line of a finding, or on the line before.
func isIgnored(p *packages.Package, at token.Position, check string) bool {
	for _, file := range p.Syntax {
		for _, group := range file.Comments {
			for _, c := range group.List {
				here := p.Fset.Position(c.Pos())
				isNear := here.Filename == at.Filename && (here.Line == at.Line || here.Line == at.Line-1)
				if isNear && strings.HasPrefix(c.Text, "//lint:ignore "+check+" ") {
					return true
				}
			}
		}
	}
	return false
}
