// Package contexts stores the clusters that a user works with, each under a name. A context has endpoints, and the paths of the
// user's credentials and CA. The package reads and writes one YAML file:
//
//	current-context: prod
//	contexts:
//	  prod:
//	    endpoints: [10.0.0.1:7400, 10.0.0.2:7400]
//	    tls-ca: /home/ada/prod/ca.crt
//	    tls-cert: /home/ada/prod/client-ada.crt
//	    tls-key: /home/ada/prod/client-ada.key
//	    cluster: 000102030405060708090a0b0c0d0e0f
//
// The file contains paths, never secrets. Changes preserve comments and unknown fields. The package opens no connections.
package contexts

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"unicode"

	"go.yaml.in/yaml/v3"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/userfile"
	"github.com/shardd/shardd/internal/yamlfile"
)

// Context is a cluster, and who somebody is there.
type Context struct {
	Name          string
	Endpoints     []string
	CA, Cert, Key string // absolute paths; without a CA no TLS is spoken
	TokenFile     string
	Cluster       string // its id; empty: not known
}

type field struct {
	key string
	to  *string
}

// files are the paths of a context by their keys in the file.
func (c *Context) files() []field {
	return []field{{"tls-ca", &c.CA}, {"tls-cert", &c.Cert}, {"tls-key", &c.Key}, {"token-file", &c.TokenFile}}
}

// CheckName refuses what cannot be typed or printed as the name of a context.
func CheckName(name string) error {
	switch {
	case pki.IsSecret(name):
		return errors.New("the name of a context must not be a token or a private key")
	case name == Default:
		return fmt.Errorf("%q is reserved to mean no context: choose another name", name)
	case name == "" || len(name) > 100 || strings.HasPrefix(name, "-") ||
		strings.ContainsFunc(name, func(r rune) bool { return !unicode.IsPrint(r) || unicode.IsSpace(r) || r == '"' || r == ',' }):
		return fmt.Errorf("%.100q is not a valid context name: use up to 100 characters without spaces, commas or quotes", name)
	}
	return nil
}

// parseContext reads one context. Its relative paths begin at the folder of the file: people write such by hand.
func (f *File) parseContext(name, value *yaml.Node) error {
	c := &Context{Name: name.Value}
	if err := CheckName(c.Name); err != nil {
		return f.wrong(fmt.Sprintf("line %d: %v", name.Line, err), repairHint)
	}
	f.contexts = append(f.contexts, c)
	if yamlfile.IsNull(value) {
		return f.at(name, "has no endpoints")
	}
	if value.Kind != yaml.MappingNode {
		return f.at(name, "want indented lines such as `endpoints: [HOST:PORT]` below it")
	}
	err := f.each(value, func(key, value *yaml.Node) error {
		switch key.Value {
		case "endpoints":
			return f.endpoints(key, value, c)
		case "cluster":
			if err := f.text(key, value, &c.Cluster); err != nil {
				return err
			}
			if _, ok := base.ParseClusterID(c.Cluster); !ok && c.Cluster != "" {
				return f.at(key, "want 32 hex digits, as `shardctl status` prints them")
			}
			return nil
		}
		for _, p := range c.files() {
			if p.key != key.Value {
				continue
			}
			err := f.text(key, value, p.to)
			if expanded, unknown := userfile.Path(*p.to); unknown == nil { // opening the file reports any other path
				*p.to = expanded
			}
			if err == nil && *p.to != "" && !filepath.IsAbs(*p.to) {
				*p.to = filepath.Join(filepath.Dir(f.path), *p.to)
			}
			return err
		}
		return nil // of a newer release
	})
	switch {
	case err != nil:
		return err
	case len(c.Endpoints) == 0:
		return f.at(name, "has no endpoints")
	case (c.Cert == "") != (c.Key == ""):
		return f.at(name, "tls-cert and tls-key must be set together")
	case c.CA == "" && (c.Cert != "" || c.TokenFile != ""):
		return f.at(name, "tls-ca is missing: certificates and tokens need TLS, which tls-ca turns on")
	}
	return nil
}

func (f *File) endpoints(key, value *yaml.Node, c *Context) error {
	for _, n := range yamlfile.Items(value) { // each item may have several addresses with commas
		var text string
		if err := f.text(key, n, &text); err != nil {
			return err
		}
		for _, e := range base.Addresses(strings.Split(text, ",")) {
			if !strings.Contains(e, ":") {
				return f.at(key, fmt.Sprintf("%q is not host:port", e))
			}
			c.Endpoints = append(c.Endpoints, e)
		}
	}
	return nil
}

// Put adds a context, or replaces the one of its name. What a newer release has written into that stays.
func (f *File) Put(c *Context) error {
	if err := CheckName(c.Name); err != nil {
		return err
	}
	at := slices.IndexFunc(f.contexts, func(o *Context) bool { return o.Name == c.Name })
	if at < 0 {
		f.contexts = append(f.contexts, c)
	} else {
		f.contexts[at] = c
	}
	all := mapping(f.doc.Content[0], "contexts")
	m := mapping(all, c.Name)
	list := &yaml.Node{Kind: yaml.SequenceNode, Style: yaml.FlowStyle}
	for _, e := range c.Endpoints {
		list.Content = append(list.Content, scalar(e))
	}
	set(m, "endpoints", list)
	for _, p := range append(c.files(), field{"cluster", &c.Cluster}) {
		if *p.to == "" {
			unset(m, p.key)
		} else {
			set(m, p.key, scalar(*p.to))
		}
	}
	return nil
}

// Use makes a context the current one; Default makes none of them that.
func (f *File) Use(name string) error {
	if name == Default {
		f.current = ""
		unset(f.doc.Content[0], "current-context")
		return nil
	}
	if _, err := f.Get(name); err != nil {
		return err
	}
	f.current = name
	set(f.doc.Content[0], "current-context", scalar(name))
	return nil
}

// Remove takes a context out.
func (f *File) Remove(name string) error {
	if _, err := f.Get(name); err != nil {
		return err
	}
	f.contexts = slices.DeleteFunc(f.contexts, func(c *Context) bool { return c.Name == name })
	unset(mapping(f.doc.Content[0], "contexts"), name)
	return nil
}

// Rename gives a context another name, which no other one has.
func (f *File) Rename(from, to string) error {
	c, err := f.Get(from)
	if err != nil {
		return err
	}
	if err := CheckName(to); err != nil {
		return err
	}
	c.Name = to
	all := mapping(f.doc.Content[0], "contexts")
	if i := index(all, from); i >= 0 {
		key := all.Content[i]
		key.Value, key.Tag, key.Style = to, "!!str", 0
	}
	if f.current == from {
		return f.Use(to)
	}
	return nil
}

func scalar(text string) *yaml.Node {
	return &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: text}
}

// index returns the position of a key in the content of a mapping, or -1. The key's value is at the next position.
func index(m *yaml.Node, key string) int {
	for i := 0; i+1 < len(m.Content); i += 2 {
		if m.Content[i].Value == key {
			return i
		}
	}
	return -1
}

func set(m *yaml.Node, key string, value *yaml.Node) {
	i := index(m, key)
	if i < 0 {
		m.Content = append(m.Content, scalar(key), value)
		return
	}
	old := m.Content[i+1]
	value.LineComment, value.FootComment = old.LineComment, old.FootComment
	m.Content[i+1] = value
}

func unset(m *yaml.Node, key string) {
	if i := index(m, key); i >= 0 {
		m.Content = slices.Delete(m.Content, i, i+2)
	}
}

// mapping returns the mapping below a key, and makes one if there is none.
func mapping(m *yaml.Node, key string) *yaml.Node {
	if i := index(m, key); i >= 0 && m.Content[i+1].Kind == yaml.MappingNode {
		m.Content[i+1].Style = 0 // `contexts: {}` stays readable as it grows
		return m.Content[i+1]
	}
	v := &yaml.Node{Kind: yaml.MappingNode}
	set(m, key, v)
	return v
}
