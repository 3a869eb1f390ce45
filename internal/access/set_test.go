package access

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/test/seeds"
)

func mustParse(t testing.TB, text string) *Document {
	t.Helper()
	d, err := Parse("f", []byte(text))
	if err != nil {
		t.Fatal(err)
	}
	return d
}

const sample = `# who may do what
version: 3
principals:
  - name: ops            # may do everything
    grants: [{admin: true}]
  - name: shop
    grants:
      - {on: {prefix: "shop/"}, may: [read, write, watch]}
      - {on: {key: shared}, may: [read]}
  - name: reports
    grants: [{on: {from: "a", to: "m"}, may: [read]}, {on: {from: m, to: p}, may: read}, {on: {from: x}, may: read}]
  - name: eve
    grants: [{admin: true}]
revoked: [{principal: eve}, {serial: "00:4F:2a"}]
tokenKeys: [{name: k1, key: "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]
`

func TestGrantsCoverWholeRanges(t *testing.T) {
	s := mustParse(t, sample).Compile()
	for _, c := range []struct {
		who      string
		verb     Verb
		from, to string // to "": to the end; "=": the key alone
		want     bool
	}{
		{"ops", Write, "", "", true},
		{"ops", Watch, "z", "=", true},
		{"shop", Write, "shop/1", "=", true},
		{"shop", Write, "shop/", "=", true},
		{"shop", Write, "shop", "=", false},
		{"shop", Write, "shop0", "=", false},
		{"shop", Read, "shop/", "shop0", true},
		{"shop", Read, "shop/", "shop0\x00", false},
		{"shop", Read, "shop/", "", false},
		{"shop", Read, "shared", "=", true},
		{"shop", Write, "shared", "=", false},
		{"shop", Read, "shared\x00", "=", false},
		{"reports", Read, "a", "p", true}, // over two grants that adjoin
		{"reports", Read, "l", "n", true},
		{"reports", Read, "a", "q", false},
		{"reports", Read, "a", "z", false}, // a hole from p to x
		{"reports", Read, "x", "", true},
		{"reports", Read, "", "b", false},
		{"reports", Write, "b", "=", false},
		{"eve", Read, "a", "=", false},
		{"nobody", Read, "a", "=", false},
		{"", Read, "a", "=", false},
		{"shop", Read, "shop/2", "shop/1", false}, // no range
	} {
		var got bool
		if c.to == "=" {
			got = s.Of(c.who).MayKey(c.verb, []byte(c.from))
			if also := s.Of(c.who).May(c.verb, []byte(c.from), []byte(c.from+"\x00")); also != got {
				t.Errorf("%s %s key %q: %t, as a range %t", c.who, c.verb, c.from, got, also)
			}
		} else {
			got = s.Of(c.who).May(c.verb, []byte(c.from), []byte(c.to))
		}
		if got != c.want {
			t.Errorf("%s %s [%q, %q): %t", c.who, c.verb, c.from, c.to, got)
		}
	}
	if !s.RevokedSerial("4f2a") || s.RevokedSerial("4f2b") {
		t.Error("the revoked certificate is another one")
	}
	if got := s.Document().Admins(); !slices.Equal(got, []string{"ops"}) {
		t.Errorf("admins %q", got)
	}
}

// randomKey returns a key from few letters, so that ends of ranges meet often.
func randomKey(rng *rand.Rand) []byte {
	k := make([]byte, 1+rng.IntN(3))
	for i := range k {
		k[i] = "\x00a\xff"[rng.IntN(3)]
	}
	return k
}

func randomKeys(rng *rand.Rand) Keys {
	for {
		k := Keys{randomKey(rng), randomKey(rng)}
		switch rng.IntN(6) {
		case 0:
			return OneKey(k.From)
		case 1:
			return Prefix(k.From)
		case 2:
			k.To = nil
		case 3:
			k.From = nil
		}
		if !k.Empty() {
			return k
		}
	}
}

func randomDocument(rng *rand.Rand) *Document {
	d := First("ops")
	for i := range rng.IntN(4) {
		p := Principal{Name: fmt.Sprintf("p%d", i)}
		for range rng.IntN(8) {
			p.Grants = append(p.Grants, Grant{On: randomKeys(rng), May: Verb(1 + rng.IntN(7))})
		}
		d.Principals = append(d.Principals, p)
	}
	return d
}

// covered is the naive model. The first key of a range that no grant has is its beginning, or the end of some grant.
func covered(p *Principal, v Verb, on Keys) bool {
	in := func(k Keys, key []byte) bool {
		return bytes.Compare(k.From, key) <= 0 && (len(k.To) == 0 || bytes.Compare(key, k.To) < 0)
	}
	first := on.From
	if len(first) == 0 {
		first = []byte{0} // the least key
	}
	points := [][]byte{first}
	for _, g := range p.Grants {
		if len(g.On.To) > 0 && in(on, g.On.To) {
			points = append(points, g.On.To)
		}
	}
	return !slices.ContainsFunc(points, func(key []byte) bool {
		return !slices.ContainsFunc(p.Grants, func(g Grant) bool {
			return (g.May&v != 0 || v == Watch && g.May&Read != 0) && in(g.On, key)
		})
	})
}

func TestRandomGrantsAllowWhatTheyCover(t *testing.T) {
	seed := uint64(seeds.One(t))
	rng := rand.New(rand.NewPCG(seed, 0))
	allowed := 0
	for range 20_000 {
		d := randomDocument(rng)
		s := d.Compile()
		for i := range d.Principals[1:] {
			p := &d.Principals[i+1]
			on, v := randomKeys(rng), verbIndex[rng.IntN(3)]
			want, r := covered(p, v, on), s.Of(p.Name)
			if got := r.May(v, on.From, on.To); got != want {
				t.Fatalf("seed %d: %s %s: %t, want %t, by\n%s", seed, v, on, got, want, d.Marshal())
			}
			if key, ok := on.one(); ok && r.MayKey(v, key) != want {
				t.Fatalf("seed %d: %s %s as a key: %t", seed, v, on, !want)
			}
			x := s.Explain(p.Name, v, on)
			if x.Allowed != want {
				t.Fatalf("seed %d: %s %s is explained as %+v", seed, v, on, x)
			}
			// What is said to be missing is enough, and none of it is allowed.
			more := Principal{Grants: slices.Clone(p.Grants)}
			for _, k := range x.Missing {
				if r.May(v, k.From, k.To) || k.Empty() {
					t.Fatalf("seed %d: %s is missing, and allowed", seed, k)
				}
				more.Grants = append(more.Grants, Grant{On: k, May: v})
			}
			if !more.rights().May(v, on.From, on.To) {
				t.Fatalf("seed %d: %s %s with what was missing: refused", seed, v, on)
			}
			if want {
				allowed++
			}
		}
	}
	if allowed < 1000 {
		t.Errorf("only %d ranges were allowed: the test asks for the wrong ones", allowed)
	}
}

func TestCanonicalTextSaysTheSame(t *testing.T) {
	seed := uint64(seeds.One(t))
	rng := rand.New(rand.NewPCG(seed, 0))
	for range 2000 {
		d := randomDocument(rng)
		text := d.Marshal()
		again, err := Parse("f", text)
		if err != nil {
			t.Fatalf("seed %d: %v\n%s", seed, err, text)
		}
		if diff := Diff(d, again); len(diff) > 0 || !bytes.Equal(again.Marshal(), text) {
			t.Fatalf("seed %d: %q\n%s\n%s", seed, diff, text, again.Marshal())
		}
	}
}

func TestExplainNamesTheGrantOrTheRemedy(t *testing.T) {
	s := mustParse(t, sample).Compile()
	for _, c := range []struct {
		who     string
		verb    Verb
		on      Keys
		allowed bool
		want    string // in Why and Remedy
	}{
		{"ops", Write, Keys{}, true, "ops is an admin"},
		{"shop", Read, OneKey([]byte("shop/1")), true, "shop may read key shop/1"},
		{"shop", Write, OneKey([]byte("shared")), false,
			"no grant lets shop write key shared; add to the grants of shop: {on: {key: shared}, may: [write]}"},
		{"reports", Read, Keys{From: []byte("k")}, false,
			"no grant lets reports read keys from p to below x; add to the grants of reports: {on: {from: p, to: x}, may: [read]}"},
		{"eve", Read, Keys{}, false, "eve is revoked; remove {principal: eve} from revoked"},
		{"new one", Read, Prefix([]byte("n/")), false,
			`the access document has no principal "new one"; add a principal with name: "new one" and grants: ` +
				"[{on: {prefix: n/}, may: [read]}]"},
		{"shop", Read, OneKey(bytes.Repeat([]byte("k"), 4096)), false,
			"{on: {prefix: " + strings.Repeat("k", 64) + "}, may: [read]}"},
	} {
		x := s.Explain(c.who, c.verb, c.on)
		if got := x.Why + "; " + x.Remedy; x.Allowed != c.allowed || !strings.Contains(got, c.want) {
			t.Errorf("%s %s %s: %t %q, want %q", c.who, c.verb, c.on, x.Allowed, got, c.want)
		}
	}
	if x := s.Explain("reports", Read, Keys{[]byte("b"), []byte("n")}); len(x.Grants) != 2 || x.Grants[0].Line() != 11 {
		t.Errorf("over two grants: %+v", x)
	}
	want := "shop may not write key shared: no grant lets shop write key shared; to allow it, add to the grants of shop: " +
		"{on: {key: shared}, may: [write]} (shardctl access apply)"
	if got := s.Denied("shop", Write, OneKey([]byte("shared"))); got != want {
		t.Errorf("denied: %s", got)
	}
}

func TestDiffNamesEachRightThatChanges(t *testing.T) {
	old := mustParse(t, sample)
	next := mustParse(t, strings.NewReplacer(
		"{on: {key: shared}, may: [read]}", "{on: {key: shared}, may: [read, write]}", "- name: eve\n", "- name: adam\n",
		`{serial: "00:4F:2a"}`, "{serial: 10}").Replace(sample))
	want := []string{
		"+ principal adam", "+ adam is an admin", "- principal eve", "- eve is an admin", "+ shop may read, write: key shared",
		"- shop may read: key shared", "+ revoked: certificate 10", "- revoked: certificate 4f2a",
	}
	if got := Diff(old, next); !slices.Equal(got, want) {
		t.Errorf("%s", strings.Join(got, "\n"))
	}
	if got := Diff(old, mustParse(t, string(old.Marshal()))); len(got) > 0 {
		t.Errorf("the canonical text differs: %q", got)
	}
	if got := Diff(nil, First("ops")); !slices.Equal(got, []string{"+ principal ops", "+ ops is an admin"}) {
		t.Errorf("the first document: %q", got)
	}
}

func TestChecksDoNotAllocate(t *testing.T) {
	s := mustParse(t, sample).Compile()
	key := []byte("shop/1")
	if n := testing.AllocsPerRun(100, func() { s.Of("shop").MayKey(Read, key); s.Of("shop").May(Read, key, nil) }); n != 0 {
		t.Errorf("%g allocations", n)
	}
}

func TestTheHullHasAllThatIsAllowedAndEndsThere(t *testing.T) {
	r := mustParse(t, sample).Compile()
	for _, c := range []struct {
		who  string
		in   Keys
		want string
	}{
		{"ops", Keys{[]byte("b"), []byte("c")}, "keys with prefix b"},
		{"shop", Keys{}, "keys from shared to below shop0"},
		{"shop", Keys{[]byte("shop/5"), nil}, "keys from shop/5 to below shop0"},
		{"shop", Keys{nil, []byte("shared")}, "none"},
		{"reports", Keys{[]byte("o"), []byte("y")}, "keys from o to below y"},
		{"nobody", Keys{}, "none"},
	} {
		got := "none"
		if k, ok := r.Of(c.who).Hull(c.in); ok {
			got = k.String()
		}
		if got != c.want {
			t.Errorf("%s in %s: %s, want %s", c.who, c.in, got, c.want)
		}
	}
}
