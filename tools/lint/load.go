package main

import (
	"errors"
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/tools/go/packages"
)

// The checks must know which functions never return, such as t.Fatal. So these packages of the standard library keep their code.
var exiting = []string{"testing", "log", "os"}

// load returns the packages of the module in dir. A package with tests occurs only with them.
func load(dir string) ([]*packages.Package, error) {
	listed, err := packages.Load(&packages.Config{Dir: dir, Mode: packages.NeedFiles}, append([]string{"./..."}, exiting...)...)
	if err != nil {
		return nil, err
	}
	withCode := map[string]bool{}
	for _, p := range listed {
		withCode[p.Dir] = true
	}
	parse := func(fset *token.FileSet, name string, src []byte) (*ast.File, error) {
		file, err := parser.ParseFile(fset, name, src, parser.ParseComments)
		if err == nil && (!withCode[filepath.Dir(name)] || ast.IsGenerated(file)) {
			dropCode(file)
		}
		return file, err
	}
	roots, err := packages.Load(&packages.Config{Dir: dir, Mode: packages.LoadAllSyntax | packages.NeedModule, Tests: true, ParseFile: parse}, "./...")
	if err != nil {
		return nil, err
	}

	var errs []error
	for p := range packages.Postorder(roots) {
		errs = append(errs, realErrors(p, withCode[p.Dir])...)
		p.Errors, p.TypeErrors, p.IllTyped = nil, nil, false
	}
	tested := map[string]bool{}
	for _, p := range roots {
		tested[p.PkgPath] = tested[p.PkgPath] || p.ID != p.PkgPath
	}
	return slices.DeleteFunc(roots, func(p *packages.Package) bool {
		return strings.HasSuffix(p.ID, ".test") || p.ID == p.PkgPath && tested[p.PkgPath]
	}), errors.Join(errs...)
}

// dropCode leaves the declarations of a file's functions.
func dropCode(file *ast.File) {
	for _, decl := range file.Decls {
		if f, ok := decl.(*ast.FuncDecl); ok {
			f.Body = nil
		}
	}
}

// realErrors returns the errors of a package, except those that dropCode has caused, such as unused imports.
func realErrors(p *packages.Package, withCode bool) (errs []error) {
	for _, e := range p.Errors {
		if e.Kind != packages.TypeError {
			errs = append(errs, e)
		}
	}
	for _, e := range p.TypeErrors {
		if withCode && !inGeneratedFile(p, e.Fset.Position(e.Pos)) {
			errs = append(errs, e)
		}
	}
	return errs
}

func inGeneratedFile(p *packages.Package, at token.Position) bool {
	return slices.ContainsFunc(p.Syntax, func(f *ast.File) bool {
		return p.Fset.File(f.FileStart).Name() == at.Filename && ast.IsGenerated(f)
	})
}
