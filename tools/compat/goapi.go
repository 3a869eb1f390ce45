package main

import (
	"cmp"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"

	"golang.org/x/exp/apidiff"
	"golang.org/x/tools/go/packages"
)

// private are the folders whose packages are for this repository only. So is each folder named internal, at any depth.
var private = []string{"bench", "cmd", "e2e", "internal", "tools"}

// codes is the package of shardctl's exit codes. Of it only the Exit constants are compared.
const codes = "./internal/cli"

// forUsers are the folders whose packages programs are meant to import (docs/design/overview.md).
var forUsers = []string{"api", "client", "embed"}

// goAPI returns the breaks.
func goAPI(old, today string) (out []string, _ error) {
	changes, err := apiChanges(old, today)
	for _, c := range changes {
		if !c.Compatible && (!strings.HasPrefix(c.Message, codes+".") || strings.HasPrefix(c.Message, codes+".Exit")) {
			out = append(out, c.Message)
		}
	}
	return out, err
}

// newExports returns what the packages that are not for users have added. The next release would have to keep it for ever.
func newExports(old, today string) (out []string, _ error) {
	changes, err := apiChanges(old, today)
	exempt := regexp.MustCompile(`^(\.|package github.com/shardd/shardd)/(internal|` + strings.Join(forUsers, "|") + `)\b`)
	for _, c := range changes {
		if c.Compatible && strings.HasSuffix(c.Message, ": added") && !exempt.MatchString(c.Message) {
			out = append(out, c.Message)
		}
	}
	slices.Sort(out)
	return out, err
}

func apiChanges(old, today string) ([]apidiff.Change, error) {
	var modules [2]*apidiff.Module
	var errs [2]error
	var wg sync.WaitGroup
	for i, dir := range []string{old, today} {
		wg.Go(func() { modules[i], errs[i] = loadAPI(dir) })
	}
	wg.Wait()
	if err := cmp.Or(errs[:]...); err != nil {
		return nil, err
	}
	return apidiff.ModuleChanges(modules[0], modules[1]).Changes, nil
}

// loadAPI reads what the public packages of the module in dir export.
func loadAPI(dir string) (*apidiff.Module, error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	patterns := []string{codes}
	for _, e := range entries {
		if e.IsDir() && !strings.HasPrefix(e.Name(), ".") && !slices.Contains(private, e.Name()) {
			patterns = append(patterns, "./"+e.Name()+"/...")
		}
	}
	pkgs, err := packages.Load(&packages.Config{
		Dir:  dir,
		Env:  append(os.Environ(), "CGO_ENABLED=0", "GOFLAGS=-buildvcs=false", "GOWORK=off"),
		Mode: packages.NeedName | packages.NeedModule | packages.NeedFiles | packages.NeedImports | packages.NeedDeps,
	}, patterns...)
	if err != nil {
		return nil, err
	}
	fset := token.NewFileSet()
	for p := range packages.Postorder(pkgs) {
		if err := checkDeclarations(fset, p); err != nil {
			return nil, fmt.Errorf("load %s: %w", p.PkgPath, err)
		}
	}
	reuniteSplitPackages(pkgs)
	m := &apidiff.Module{}
	for _, p := range pkgs {
		m.Path = p.Module.Path
		path := "." + strings.TrimPrefix(p.PkgPath, m.Path)
		if path == codes || !slices.Contains(strings.Split(path, "/"), "internal") {
			adoptAliasedTypes(p.Types)
			m.Packages = append(m.Packages, p.Types)
		}
	}
	return m, nil
}

// splitFrom lists internal packages that have taken over types of a released package, each with that package. Programs cannot
// import an internal package, so they cannot tell which one declares a type.
var splitFrom = map[string]string{
	"internal/raftwire": "internal/wire",
	"internal/rpc":      "transport",
}

// reuniteSplitPackages treats the types of the packages in splitFrom as declared where they came from. apidiff then compares their
// fields and methods with the released ones, and reports a missing alias as a removed type.
func reuniteSplitPackages(roots []*packages.Package) {
	byPath := map[string]*types.Package{}
	for p := range packages.Postorder(roots) {
		if p.Module != nil && p.Module.Main {
			byPath[strings.TrimPrefix(p.PkgPath, p.Module.Path+"/")] = p.Types
		}
	}
	for part, origin := range splitFrom {
		if byPath[part] == nil || byPath[origin] == nil {
			continue
		}
		scope := byPath[part].Scope()
		for _, name := range scope.Names() {
			if t, ok := scope.Lookup(name).(*types.TypeName); ok && t.Exported() && !t.IsAlias() {
				*t = *types.NewTypeName(t.Pos(), byPath[origin], name, t.Type())
			}
		}
	}
}

// adoptAliasedTypes treats a type below p/internal as declared in p if p exports an alias for it. Otherwise apidiff would
// report the move of a type as a break, and would never compare its fields and methods again.
func adoptAliasedTypes(p *types.Package) {
	for _, name := range p.Scope().Names() {
		alias, ok := p.Scope().Lookup(name).(*types.TypeName)
		if !ok || !alias.Exported() {
			continue
		}
		named, ok := types.Unalias(alias.Type()).(*types.Named)
		if ok && named.Obj().Pkg() != nil && strings.HasPrefix(named.Obj().Pkg().Path(), p.Path()+"/internal/") {
			*named.Obj() = *types.NewTypeName(alias.Pos(), p, name, named)
		}
	}
}

// checkDeclarations sets p.Types from the source of p, whose imports must have their types already. It skips the bodies
// of functions. If packages.Load were asked for the types, it would compile each release, which takes much longer.
func checkDeclarations(fset *token.FileSet, p *packages.Package) (err error) {
	if len(p.Errors) > 0 {
		return p.Errors[0]
	}
	if p.PkgPath == "unsafe" {
		p.Types = types.Unsafe
		return nil
	}
	files := make([]*ast.File, len(p.GoFiles))
	for i, name := range p.GoFiles {
		if files[i], err = parser.ParseFile(fset, name, nil, parser.SkipObjectResolution); err != nil {
			return err
		}
	}
	cfg := types.Config{IgnoreFuncBodies: true, Importer: imports(p.Imports)}
	p.Types, err = cfg.Check(p.PkgPath, fset, files, nil)
	return err
}

// imports is a types.Importer for the imports of one package.
type imports map[string]*packages.Package

func (m imports) Import(path string) (*types.Package, error) {
	if p := m[path]; p != nil {
		return p.Types, nil
	}
	return nil, fmt.Errorf("go list did not report the import %q", path)
}
