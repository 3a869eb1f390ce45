package access

import (
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"strings"
	"testing"
	"unicode/utf16"
)

func toUTF16(s string, order binary.AppendByteOrder, mark bool) (out []byte) {
	if mark {
		s = "\ufeff" + s
	}
	for _, u := range utf16.Encode([]rune(s)) {
		out = order.AppendUint16(out, u)
	}
	return out
}

func TestADocumentIsReadAsPeopleSaveIt(t *testing.T) {
	want := string(mustParse(t, sample).Marshal())
	tabs := func(s string) string {
		lines := strings.Split(s, "\n")
		for i, l := range lines {
			rest := strings.TrimLeft(l, " ")
			lines[i] = strings.Repeat("\t", (len(l)-len(rest))/2) + rest
		}
		return strings.Join(lines, "\n")
	}
	for name, file := range map[string][]byte{
		"CRLF":                       []byte(strings.ReplaceAll(sample, "\n", "\r\n")),
		"CR":                         []byte(strings.ReplaceAll(sample, "\n", "\r")),
		"mark of UTF-8":              []byte("\xef\xbb\xbf" + sample),
		"UTF-16 little, marked":      toUTF16(sample, binary.LittleEndian, true),
		"UTF-16 big, marked":         toUTF16(sample, binary.BigEndian, true),
		"UTF-16 with CRLF":           toUTF16(strings.ReplaceAll(sample, "\n", "\r\n"), binary.LittleEndian, true),
		"tabs":                       []byte(tabs(sample)),
		"non-breaking blanks":        []byte(strings.ReplaceAll(sample, "\n  ", "\n\u00a0\u00a0")),
		"blanks at the end":          []byte(strings.ReplaceAll(sample, "\n", "  \t\n")),
		"no newline at the end":      []byte(strings.TrimSpace(sample)),
		"empty lines":                []byte("\n\n" + strings.ReplaceAll(sample, "\n", "\n\n")),
		"document marks":             []byte("---\n" + sample + "...\n"),
		"canonical":                  []byte(want),
		"from a program of YAML 1.1": []byte(strings.ReplaceAll(sample, "{on:", `{"on":`)),
	} {
		d, err := Parse("f", file)
		if err != nil {
			t.Errorf("%s: %v", name, err)
		} else if got := string(d.Marshal()); got != want {
			t.Errorf("%s: says\n%s", name, got)
		}
	}
}

func TestAllErrorsOfADocumentAreNamedAtOnce(t *testing.T) {
	const text = `version: three
principles:
  - name: x
principals:
  - name: ops
    grants: [{admin: true}]
  - name: shop
    grants:
      - {on: {prefix: ""}, may: [read]}
      - {on: {from: m, to: a}, may: [read]}
      - {on: {from: a, to: a}, may: [read]}
      - {on: {prefix: a, key: b}, may: [read]}
      - {on: {prefix: 0xabc}, may: [read]}
      - {on: {prefix: a}, may: [reed]}
      - {on: {prefix: a}}
      - {may: [read]}
      - {on: everything, may: [read]}
      - {admin: false}
      - {admin: true, on: all, may: read}
      - {on: {prefix: “a”}, may: [read]}
      - {on: {prefix: "\u0041\xff\0"}, may: [read]}
      - {true: {prefix: a}, may: [read]}
  - grants: []
  - name: "tail "
  - name: [a, b]
  - name: shop
    name: shop2
  - name:
revoked: [{serial: xyz}, {principal: a, serial: 1}, {}]
tokenKeys: [{name: k1, key: short}]
`
	_, err := Parse("f.yaml", []byte(text))
	var bad *ParseError
	if !errors.As(err, &bad) {
		t.Fatalf("%v", err)
	}
	got := err.Error()
	for _, want := range []string{
		"f.yaml:1: version: want the number of the version",
		`f.yaml:2: unknown key "principles"; did you mean "principals"?`,
		"f.yaml:9: prefix: is empty; for all keys write on: all",
		"f.yaml:10: on: from m is greater than to a: swap them",
		"f.yaml:11: on: the range from a to a is empty",
		"f.yaml:12: on: has prefix and key: want prefix alone",
		`f.yaml:13: prefix: "0xabc" is not hex`,
		`f.yaml:14: may: unknown word "reed"; did you mean "read"?`,
		"f.yaml:15: a grant does not say what is allowed: may: [read, write, watch]",
		"f.yaml:16: a grant does not say which keys",
		`f.yaml:17: on: "everything": want {prefix: ...}`,
		"f.yaml:18: admin: want true",
		"f.yaml:19: admin: true allows everything",
		"f.yaml:20: prefix: \"“a”\" begins with a typographic quote",
		"f.yaml:21: prefix: ", // mixed escapes
		`f.yaml:22: unknown key "true"`,
		`f.yaml:24: name "tail " begins or ends with a space`,
		"f.yaml:25: name: want a single string",
		"f.yaml:27: name is given twice, here and in line 26",
		"f.yaml:28: name has no value",
		"f.yaml:29: serial: want the hex digits",
		"f.yaml:29: revoked: want either",
		"f.yaml:30: key: want the 32 bytes",
	} {
		if !strings.Contains(got, want) {
			t.Errorf("not said: %s", want)
		}
	}
	if t.Failed() {
		t.Log(got)
	}
	for i := 1; i < len(bad.Problems); i++ {
		if bad.Problems[i].Line < bad.Problems[i-1].Line {
			t.Errorf("line %d comes after line %d", bad.Problems[i].Line, bad.Problems[i-1].Line)
		}
	}
}

func TestDocumentsThatAreNoneSayWhatToDo(t *testing.T) {
	admin := "principals: [{name: ops, grants: [{admin: true}]}]\n"
	for _, c := range []struct{ name, text, want string }{
		{"empty", "", "f: is empty; the document must name at least one admin"},
		{"blank", " \r\n\t\n", "f: is empty; the document must name"},
		{"comments", "# nothing\n", "f: is empty; the document must name"},
		{"null", "~", "f: is empty; the document must name"},
		{"prose", "hello", "f:1: the document: want `key: value` pairs"},
		{"list", "- a", "f:1: the document: want `key: value` pairs"},
		{"broken", "principals:\n  - name: a\n grants: [", "is not YAML: "},
		{"Markdown", "```yaml\n" + admin + "```\n", "f:1: is a Markdown code fence"},
		{"copied blank", admin + "revoked:\u00a0[]\n", "f:2: has a non-breaking space after the colon"},
		{"two", admin + "---\n" + admin, "f: has more than one YAML document"},
		{"no admin", "principals: [{name: a}]", "f: has no admin that is not revoked"},
		{"admin revoked", admin + "revoked: [{principal: ops}]", "f: has no admin that is not revoked"},
		{"twice", admin + "principals: []", "f:2: principals is given twice, here and in line 1"},
		{"name twice", "principals:\n- {name: a, grants: [{admin: true}]}\n- {name: a}", `f:3: principal "a" is already defined in line 2`},
		{"alias", "principals: &a [{name: ops, grants: [{admin: true}]}]\nrevoked: *a", "f:2: revoked: YAML aliases are not supported"},
		{"Latin-1", admin + "# M\xfcller", "f: line 2 has characters that are not UTF-8"},
		{"half a character", "\xff\xfea", "f: it is UTF-16 with an incomplete character"},
		{"UTF-16 without a mark", string(toUTF16(sample, binary.BigEndian, false)), "f: it has a zero byte"},
		{"too long", admin + strings.Repeat("#", MaxText), "the limit is 262144"},
	} {
		_, err := Parse("f", []byte(c.text))
		if err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v, want %s", c.name, err, c.want)
		}
	}
}

func TestKeysAreWrittenAsTextOrWithEscapes(t *testing.T) {
	for _, c := range []struct{ text, want string }{
		{"a/b", "a/b"},
		{`"a b"`, "a b"},
		{"'it''s'", "it's"},
		{"0xff00", "\xff\x00"},
		{`"0xFF"`, "\xff"},
		{`"\xff\x00"`, "\xff\x00"}, // as shardctl prints it; YAML alone would read ÿ
		{`'"\xff\x00"'`, "\xff\x00"},
		{`"tab\t\"q\""`, "tab\t\"q\""},
		{`"\0"`, "\x00"}, // of YAML only
		{`"\u00ff"`, "ÿ"},
		{"ÿ", "ÿ"},
		{"123", "123"},
		{"1e3", "1e3"},
		{"true", "true"},
		{"2026-12-22", "2026-12-22"},
	} {
		text := "# ä€😀\nprincipals:\n- {name: ops, grants: [{admin: true}]}\n- {name: ä€😀, grants: [{on: {prefix: \"\\xfe\"}, may: read}, " +
			"{on: {key: " + c.text + "}, may: read}]}"
		d, err := Parse("f", []byte(text))
		if err != nil {
			t.Errorf("%s: %v", c.text, err)
			continue
		}
		grants := d.Principals[1].Grants
		if got, ok := grants[1].On.one(); !ok || string(got) != c.want {
			t.Errorf("%s: %q, want %q", c.text, got, c.want)
		}
		if !bytes.Equal(grants[0].On.From, []byte("\xfe")) {
			t.Errorf("%s: the prefix before it is %q", c.text, grants[0].On.From)
		}
	}
}

func TestVersionChangesWithoutTouchingTheText(t *testing.T) {
	for _, c := range []struct{ name, text, want string }{
		{"there", sample, strings.Replace(sample, "version: 3", "version: 12", 1)},
		{"not there", strings.Replace(sample, "version: 3\n", "", 1), strings.Replace(
			strings.Replace(sample, "version: 3\n", "", 1), "principals:", "version: 12\nprincipals:", 1)},
		{"in quotes", "version: \"3\"\nprincipals: [{name: a, grants: [{admin: true}]}]",
			"version: 12\nprincipals:\n  - name: a\n    grants:\n      - {admin: true}\n"},
		{"one line", "{principals: [{name: a, grants: [{admin: true}]}]}",
			"version: 12\nprincipals:\n  - name: a\n    grants:\n      - {admin: true}\n"},
	} {
		got, err := WithVersion(c.text, 12)
		if err != nil || got != c.want {
			t.Errorf("%s: %v\n%s", c.name, err, got)
		}
	}
}

func FuzzParse(f *testing.F) {
	f.Add([]byte(sample))
	f.Add(toUTF16(sample, binary.LittleEndian, true))
	f.Add([]byte("principals:\n\t- name: a\n\t  grants: [{admin: true}, {on: {key: \"\\xff\"}, may: read}]"))
	f.Add([]byte("{principals: [{name: a, grants: {admin: true}}], revoked: {serial: 1}}"))
	f.Fuzz(func(t *testing.T, file []byte) {
		d, err := Parse("f", file)
		if err != nil {
			var bad *ParseError
			if !errors.As(err, &bad) || len(bad.Problems) == 0 {
				t.Fatalf("an error that names no problem: %v", err)
			}
			return
		}
		text := d.Marshal()
		again, err := Parse("f", text)
		if err != nil {
			t.Fatalf("the canonical text is refused: %v\n%s", err, text)
		}
		if !bytes.Equal(again.Marshal(), text) {
			t.Fatalf("the canonical text changes from\n%s\nto\n%s", text, again.Marshal())
		}
		if diff := Diff(d, again); len(diff) > 0 {
			t.Fatalf("the canonical text says something else: %q", diff)
		}
		plain, err := Text(file)
		if err != nil {
			t.Fatal(err)
		}
		raised, err := WithVersion(plain, d.Version+1)
		if err != nil {
			t.Fatal(err)
		}
		if more := mustParse(t, raised); more.Version != d.Version+1 || len(Diff(d, more)) > 0 {
			t.Fatalf("with another version it says\n%s", raised)
		}
	})
}

func TestASerialThatNamesNoCertificateIsRefusedButStaysReadable(t *testing.T) {
	const decimal = "730750818665451459101842416358141509827966271487" // 2^159 - 1
	for serial, want := range map[string]string{
		decimal:                          `write "0x7fffffffffffffffffffffffffffffffffffffff"`,
		"18446744073709551615":           `write "0xffffffffffffffff"`,
		strings.Repeat("AB:", 31) + "AB": "is it a fingerprint?",
		"0x" + decimal:                   "",
		"10:00:00:00:00:00:00:00:00:01":  "",
		"00" + strings.Repeat("f", 40):   "",
		"1000":                           "",
	} {
		text := []byte("principals: [{name: a, grants: {admin: true}}]\nrevoked: [{serial: '" + serial + "'}]")
		if _, err := ParseNew("f", text); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", serial, err)
		}
		if _, err := ParseNew("f", mustParse(t, string(text)).Marshal()); err != nil {
			t.Errorf("%s in the canonical text: %v", serial, err)
		}
	}
}

func TestNewEntriesThatMayNameNothingAreDoubted(t *testing.T) {
	const admin = "principals:\n- {name: ops, grants: {admin: true}}\n"
	old := mustParse(t, admin+"- {name: eve}\n")
	next := mustParse(t, admin+"- {name: shop, grants: {on: {prefix: 'shop/*'}, may: read}}\n"+
		"revoked: [{principal: eve}, {principal: Eve}, {serial: 4096}, {serial: 4f2a}]")
	got := Doubts(old, next)
	if len(got) != 3 || !strings.HasPrefix(got[0], "Eve is revoked") || !strings.Contains(got[1], `"0x1000"`) || !strings.Contains(got[2], "not a wildcard") {
		t.Errorf("%q", got)
	}
	if got := Doubts(next, next); got != nil {
		t.Errorf("without a change: %q", got)
	}
}

// The error must not repeat the text, which may be the private key.
func TestOnlyAPublicKeyIsATokenKey(t *testing.T) {
	public := base64.StdEncoding.EncodeToString(make([]byte, tokenKeySize))
	if b, err := (TokenKey{Key: public}).Bytes(); err != nil || len(b) != tokenKeySize {
		t.Errorf("%x, %v", b, err)
	}
	for _, bad := range []string{"", "%", public[4:], base64.StdEncoding.EncodeToString(make([]byte, 2*tokenKeySize))} {
		if _, err := (TokenKey{Key: bad}).Bytes(); err == nil || bad != "" && strings.Contains(err.Error(), bad) {
			t.Errorf("%q: %v", bad, err)
		}
	}
}
