package main

import (
	"errors"
	"fmt"
	"go/ast"
	"io/fs"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"
)

// jsonOutput compares what the commands print with -o json. A JSON object is a struct with json tags, or the string keys
// that a function puts into maps. One that has another name today is looked for by its keys.
func jsonOutput(old, today string) ([]string, error) {
	var out []string
	for _, dirs := range [][]string{{"cmd/shardctl", "internal/doctor", "internal/verdict"}, {"cmd/shardd"}, {"internal/cli"}} {
		was, err := objectsBelow(old, dirs)
		if err != nil {
			return nil, err
		}
		is, err := objectsBelow(today, dirs)
		if err != nil {
			return nil, err
		}
		for _, name := range sorted(was) {
			broken := was[name].breaks(is[name])
			if is[name] == nil && slices.ContainsFunc(sorted(is), func(n string) bool { return was[name].breaks(is[n]) == nil }) {
				continue
			}
			for _, b := range broken {
				out = append(out, fmt.Sprintf("%s: %s: %s", dirs[0], name, b))
			}
		}
	}
	return out, nil
}

// object is the type of the value of each key, "" if it cannot be told.
type object map[string]string

const maybe = ", if any" // ends the type of a key that may be left out

func (o object) breaks(today object) []string {
	var out []string
	for _, key := range sorted(o) {
		is, there := today[key]
		switch was := o[key]; {
		case !there:
			out = append(out, fmt.Sprintf("key %q removed", key))
		case was != is && was != is+maybe && was != "" && is != "":
			out = append(out, fmt.Sprintf("key %q changed from %s to %s", key, was, is))
		}
	}
	return out
}

// objectsBelow returns the objects of a command and of the packages whose types it prints. A release may lack some of those.
func objectsBelow(root string, dirs []string) (map[string]object, error) {
	all, err := objects(filepath.Join(root, dirs[0]))
	if err != nil {
		return nil, err
	}
	for _, dir := range dirs[1:] {
		more, err := objects(filepath.Join(root, dir))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
		for name, o := range more {
			all[filepath.Base(dir)+"."+name] = o
		}
	}
	return all, nil
}

func objects(dir string) (map[string]object, error) {
	out := map[string]object{}
	add := func(name, key, kind string) {
		if out[name] == nil {
			out[name] = object{}
		}
		out[name][key] = kind
	}
	err := sources(dir, func(path string, f *ast.File) {
		pkg := "" // keeps types apart that have the same name in two packages below dir
		if filepath.Dir(path) != dir {
			pkg = f.Name.Name + "."
		}
		for _, d := range f.Decls {
			name := ""
			if fn, ok := d.(*ast.FuncDecl); ok {
				name = pkg + fn.Name.Name
			}
			ast.Inspect(d, func(n ast.Node) bool {
				switch n := n.(type) {
				case *ast.TypeSpec:
					if st, ok := n.Type.(*ast.StructType); ok {
						for _, field := range st.Fields.List {
							if key, omitted := jsonKey(field); key != "" {
								add(pkg+n.Name.Name, key, jsonKind(field.Type)+omitted)
							}
						}
					}
				case *ast.CompositeLit:
					if _, ok := n.Type.(*ast.MapType); ok && name != "" {
						for _, e := range n.Elts {
							if kv, ok := e.(*ast.KeyValueExpr); ok {
								if key, ok := text(kv.Key); ok {
									add(name, key, "")
								}
							}
						}
					}
				case *ast.AssignStmt:
					for _, l := range n.Lhs {
						if ix, ok := l.(*ast.IndexExpr); ok && name != "" {
							if key, ok := text(ix.Index); ok {
								add(name, key, "")
							}
						}
					}
				}
				return true
			})
		}
	})
	return out, err
}

// jsonKey is the key of a field, "" for none, and whether it may be left out.
func jsonKey(f *ast.Field) (key, omitted string) {
	if f.Tag == nil {
		return "", ""
	}
	tag, err := strconv.Unquote(f.Tag.Value)
	if err != nil {
		return "", ""
	}
	key, options, _ := strings.Cut(reflect.StructTag(tag).Get("json"), ",")
	if strings.Contains(options, "omit") {
		omitted = maybe
	}
	return key, omitted
}

func jsonKind(t ast.Expr) string {
	switch t := t.(type) {
	case *ast.StarExpr:
		return jsonKind(t.X)
	case *ast.ArrayType:
		if k := jsonKind(t.Elt); k != "" {
			return "list of " + k
		}
		return "list"
	case *ast.Ident:
		switch {
		case t.Name == "string" || t.Name == "bool":
			return t.Name
		case strings.Contains(t.Name, "int") || strings.HasPrefix(t.Name, "float"):
			return "number"
		}
	}
	return "value"
}
