package backup

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/iotest"
	"time"
	"unicode/utf16"

	pb "github.com/shardd/shardd/api/shardd/v1"

	"github.com/shardd/shardd/internal/keyfile"
)

// The backups in testdata/encrypted1 have goldenKey.
const (
	goldenKey   = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f"
	goldenKeyID = "abff14c48447e403"
	otherKey    = "f0e1d2c3b4a5968778695a4b3c2d1e0ff0e1d2c3b4a5968778695a4b3c2d1e0f"
)

func keyFile(t testing.TB, text string) string {
	name := filepath.Join(t.TempDir(), "keys")
	check(os.WriteFile(name, []byte(text), 0o600))
	return name
}

// openWithKeys returns a location, and the same for a new backup with the first key.
func openWithKeys(t *testing.T, dir string, keys ...string) (location, first Storage) {
	file := keyFile(t, strings.Join(keys, "\n"))
	location = must(Open(".", Access{Dir: dir, KeyFile: file}))
	t.Cleanup(func() { location.Close() })
	return location, WithKey(location, must(KeyIDs(file))[0])
}

// oneObject is a Storage that has the same object under every name.
type oneObject struct {
	Storage
	data   []byte
	broken error // follows the data instead of io.EOF
}

func (o *oneObject) Put(_ context.Context, _ string, data []byte) error {
	o.data = append(o.data[:0], data...)
	return nil
}

func (o *oneObject) Get(context.Context, string) (io.ReadCloser, error) {
	if o.broken != nil {
		return io.NopCloser(io.MultiReader(bytes.NewReader(o.data), iotest.ErrReader(o.broken))), nil
	}
	return io.NopCloser(bytes.NewReader(o.data)), nil
}

func sealedInMemory() (*oneObject, Storage) {
	o := new(oneObject)
	return o, WithKey(&encrypted{Storage: o, ring: must(keyfile.Parse(goldenKey))}, goldenKeyID)
}

func readAll(s Storage, name string) ([]byte, error) {
	r, err := s.Get(context.Background(), name)
	if err != nil {
		return nil, err
	}
	defer r.Close()
	return io.ReadAll(r)
}

func noise(n int) []byte {
	b := make([]byte, n)
	must(rand.NewChaCha8([32]byte{}).Read(b))
	return b
}

func TestEncryptedFormat1StaysReadable(t *testing.T) {
	s, _ := openWithKeys(t, "testdata/encrypted1", otherKey, goldenKey)
	first, second := sample()
	first.expectIn(t, s, NewID(time.Unix(1, 0)))
	second.expectIn(t, s, "")
	if got := must(readAll(s, "two-blocks")); !bytes.Equal(got, bytes.Repeat([]byte("ab"), sealContent/2+1)) {
		t.Errorf("the object of two blocks has %d other bytes", len(got))
	}
}

func TestAnEncryptedBackupHasNoClearText(t *testing.T) {
	dir := t.TempDir()
	location, s := openWithKeys(t, dir, goldenKey)
	first, second := sample()
	m := second.backUp(t, s, 2, 50, filesOf(t, s, first.backUp(t, s, 1, 50, nil)))
	check(WriteProgress(t.Context(), s, m))
	second.expectIn(t, location, "")
	if present := must(Present(t.Context(), s, m.Shards)); len(present) != len(m.Shards) || filesOf(t, s, m)[0].Diff.Path == "" {
		t.Errorf("of %v, these are present: %v", m.Shards, present)
	}
	for _, name := range objectsIn(dir) {
		stored := must(os.ReadFile(filepath.Join(dir, name)))
		if filepath.Ext(name) == ".json" {
			// An older release decodes the file as a manifest, and must find a format that it does not know.
			var old Manifest
			if check(json.Unmarshal(stored, &old)); old.Format <= 1 || old.ID != "" {
				t.Errorf("%s is %s", name, stored)
			}
			stored = must(readEnvelope(name, bytes.NewReader(stored)))
		}
		if !bytes.HasPrefix(stored, []byte(sealMagic)) || bytes.Contains(stored, []byte("value")) || bytes.Contains(stored, []byte("shards")) {
			t.Errorf("%s has %q", name, stored)
		}
	}
	for _, clear := range []Storage{location, WithKey(location, "")} {
		if err := clear.Put(t.Context(), "clear", []byte("value")); !errors.Is(err, ErrKey) {
			t.Errorf("a write without a key: %v", err)
		}
	}
}

func objectsIn(dir string) (names []string) {
	check(fs.WalkDir(os.DirFS(dir), ".", func(name string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() {
			names = append(names, name)
		}
		return err
	}))
	return names
}

func TestAnyChangeOfAnEncryptedObjectIsDamage(t *testing.T) {
	rng := rand.New(rand.NewPCG(5, 6))
	o, s := sealedInMemory()
	for _, size := range []int{0, 1, sealContent - 1, sealContent, sealContent + 1, 3 * sealContent, 3*sealContent + 77} {
		content := noise(size)
		check(s.Put(t.Context(), "a", content))
		earlier := slices.Clone(o.data) // the same name, key and content
		check(s.Put(t.Context(), "b", content))
		sibling := slices.Clone(o.data)
		check(s.Put(t.Context(), "a", content))
		good := slices.Clone(o.data)
		if got, err := readAll(s, "a"); err != nil || !bytes.Equal(got, content) || contentSize(int64(len(good))) != int64(size) {
			t.Fatalf("%d bytes come back as %d: %v", size, len(got), err)
		}

		header, blocks := good[:sealHeader], slices.Collect(slices.Chunk(good[sealHeader:], sealBlock))
		bad := map[string][]byte{"another object": sibling, "clear text": content, "twice": slices.Concat(good, good)}
		with := func(what string, blocks [][]byte) { bad[what] = slices.Concat(header, slices.Concat(blocks...)) }
		for i := range blocks {
			with(fmt.Sprint("cut before block ", i), blocks[:i])
			with(fmt.Sprint("without block ", i), slices.Delete(slices.Clone(blocks), i, i+1))
			with(fmt.Sprint("repeated block ", i), slices.Insert(slices.Clone(blocks), i, blocks[i]))
			old := earlier[sealHeader+i*sealBlock:][:len(blocks[i])]
			with(fmt.Sprint("earlier block ", i), slices.Replace(slices.Clone(blocks), i, i+1, old))
			for j := range i {
				swapped := slices.Clone(blocks)
				swapped[i], swapped[j] = swapped[j], swapped[i]
				with(fmt.Sprint("swapped blocks ", i, j), swapped)
			}
		}
		for i := range sealHeader + 30 {
			at := i // each byte of the header, and then random ones
			if i >= sealHeader {
				at = rng.IntN(len(good))
			}
			flipped := slices.Clone(good)
			flipped[at] ^= 1 << rng.IntN(8)
			bad[fmt.Sprint("flip at ", at)], bad[fmt.Sprint("cut at ", at)] = flipped, good[:at]
			bad[fmt.Sprint("extended by ", at+1)] = slices.Concat(good, make([]byte, at+1))
		}
		for what, data := range bad {
			o.data = slices.Clip(data)
			if got, err := readAll(s, "a"); !errors.Is(err, ErrDamaged) || errors.Is(err, ErrKey) || !bytes.HasPrefix(content, got) {
				t.Fatalf("%d bytes, %s: read %d bytes: %v", size, what, len(got), err)
			}
		}
		o.data = nil
	}
}

func FuzzEncryptedReader(f *testing.F) {
	o, s := sealedInMemory()
	content := []byte(`{"some": "content"}`)
	for _, name := range []string{"a.rows", "a.json"} {
		check(s.Put(f.Context(), name, content))
		f.Add(name, slices.Clone(o.data))
		f.Add(name, slices.Clone(o.data[:len(o.data)/2]))
	}
	f.Fuzz(func(t *testing.T, name string, stored []byte) {
		o.data = stored
		if got, err := readAll(s, name); err == nil && !bytes.Equal(got, content) || errors.Is(err, ErrKey) {
			t.Errorf("%q, %v", got, err)
		}
	})
}

func TestABrokenDownloadIsNoDamage(t *testing.T) {
	o, s := sealedInMemory()
	for _, name := range []string{"a.rows", "a.json"} {
		check(s.Put(t.Context(), name, noise(2*sealContent)))
		whole := o.data
		for _, at := range []int{0, 20, sealHeader, sealHeader + sealBlock, len(whole) - 1} {
			o.data, o.broken = whole[:at], fmt.Errorf("download: %w", io.ErrUnexpectedEOF)
			if _, err := readAll(s, name); !errors.Is(err, o.broken) || errors.Is(err, ErrDamaged) {
				t.Errorf("%s ends at %d: %v", name, at, err)
			}
		}
	}
}

// The archive of changes will read single blocks.
func TestABlockCanBeReadWithTheHeaderAlone(t *testing.T) {
	o, s := sealedInMemory()
	content := noise(3*sealContent + 5)
	check(s.Put(t.Context(), "a", content))
	_, salt, err := parseHeader("a", o.data[:sealHeader])
	check(err)
	aead := must(objectCipher(must(keyfile.Parse(goldenKey))[0], salt, "a"))
	third := nonce{11: 2}
	if got, err := aead.Open(nil, third[:], o.data[sealHeader+2*sealBlock:][:sealBlock], nil); !bytes.Equal(got, content[2*sealContent:][:sealContent]) {
		t.Errorf("the third block: %v", err)
	}
}

func TestAMissingKeyAndDamageAreToldApart(t *testing.T) {
	dir := t.TempDir()
	check(os.CopyFS(dir, os.DirFS("testdata/encrypted1")))
	right, _ := openWithKeys(t, dir, goldenKey)
	wrong, _ := openWithKeys(t, dir, otherKey)
	for _, s := range []Storage{wrong, openDir(t, dir)} {
		_, err := Verify(t.Context(), s, &pb.VerifyBackupRequest{Id: ""})
		if !errors.Is(err, ErrKey) || errors.Is(err, ErrDamaged) || !strings.Contains(err.Error(), goldenKeyID+", but backup-key-file") {
			t.Errorf("without the key: %v", err)
		}
		if list := must(List(t.Context(), s)); len(list) != 2 || !strings.Contains(list[0].Error, goldenKeyID) {
			t.Errorf("without the key: %v", list)
		}
	}

	m := must(ReadManifest(t.Context(), right, ""))
	names := []string{m.ID + "/" + manifestName}
	for _, o := range filesOf(t, right, m)[0].objects() {
		names = append(names, o.Path)
	}
	for _, name := range names {
		path := filepath.Join(dir, name)
		good := must(os.ReadFile(path))
		bad := [][]byte{must(os.ReadFile(filepath.Join(dir, m.ID, ownerName)))}
		if name != names[0] { // a manifest in clear text is a backup without encryption
			bad = append(bad, must(readAll(right, name)))
		}
		for i := range min(len(good), 120) {
			flipped := slices.Clone(good)
			flipped[i] ^= 0x40
			bad = append(bad, flipped, good[:i])
		}
		for _, b := range bad {
			check(errors.Join(os.Remove(path), os.WriteFile(path, b, 0o600)))
			resp, err := Verify(t.Context(), right, &pb.VerifyBackupRequest{Id: m.ID})
			if !errors.Is(err, ErrDamaged) && len(resp.GetProblems()) != 1 {
				t.Fatalf("%s as %q: %v, %v", name, b, resp, err)
			}
		}
		check(os.WriteFile(path, good, 0o600))
	}
}

func TestBackupsWithoutTheirKeyAreNoGarbage(t *testing.T) {
	dir := t.TempDir()
	check(os.CopyFS(dir, os.DirFS("testdata/encrypted1")))
	// The second backup needs the files that the first one leaves.
	check(os.Remove(filepath.Join(dir, NewID(time.Unix(1, 0)), manifestName)))
	before := objectsIn(dir)
	location, s := openWithKeys(t, dir, otherKey)
	rows, _ := sample()
	own := rows.backUp(t, s, 3, 50, nil)
	check(DeleteManifest(t.Context(), location, own.ID))
	if garbage := must(garbageOf(t.Context(), openDir(t, dir), "c", "", own.ID)); len(garbage) > 0 {
		t.Errorf("without any key, %v are garbage", garbage)
	}
	for _, name := range must(garbageOf(t.Context(), location, "c", "", own.ID)) {
		check(location.Delete(t.Context(), name))
	}
	if after := objectsIn(dir); !slices.Equal(before, after) {
		t.Errorf("left %v, want %v", after, before)
	}
}

func TestKeyFilesAsPeopleSaveThem(t *testing.T) {
	plain := goldenKey + "\n" + otherKey + "\n"
	want := must(KeyIDs(keyFile(t, plain)))
	if len(want) != 2 || want[0] != goldenKeyID {
		t.Fatalf("the ids are %v", want)
	}
	raw := must(hex.DecodeString(goldenKey))
	windows := "\xff\xfe"
	for _, c := range utf16.Encode([]rune(strings.ReplaceAll(plain, "\n", "\r\n"))) {
		windows += string([]byte{byte(c), byte(c >> 8)})
	}
	for _, text := range []string{
		windows, strings.ReplaceAll(plain, "\n", "\r"), strings.TrimSpace(plain), strings.ToUpper(plain), plain + "\x1a",
		"\ufeff" + goldenKey + " \t\r\n\ufeff" + otherKey + "\u00a0\r\n\r\n",
		"# caf\xe9\n\n  " + goldenKey + " # since May\n\"" + otherKey + "\"\n#" + goldenKey,
		base64.StdEncoding.EncodeToString(raw) + "\n" + otherKey,
	} {
		if got, err := KeyIDs(keyFile(t, text)); !slices.Equal(got, want) {
			t.Errorf("%q has %v: %v", text, got, err)
		}
	}
	for text, cause := range map[string]string{
		"":                           "has no key",
		"# " + goldenKey:             "has no key",
		"#\r\n" + goldenKey[:63]:     "line 2 has 63 hex digits instead of 64",
		goldenKey[:32]:               "line 1 has 32 hex digits",
		goldenKey + otherKey:         "line 1 has 128 hex digits",
		goldenKey + " " + otherKey:   "more than one word",
		"key: " + goldenKey:          "more than one word",
		plain + goldenKey[:63] + "O": "line 3 has a character that is not a hex digit",
		string(raw):                  "is not text",
		base64.StdEncoding.EncodeToString(raw[:16]): "16 bytes in base64",
	} {
		_, err := Open(".", Access{Dir: t.TempDir(), KeyFile: keyFile(t, text)})
		if !errors.Is(err, ErrLocation) || !strings.Contains(err.Error(), cause) || strings.Contains(err.Error(), goldenKey[:16]) {
			t.Errorf("%q: %v", text, err)
		}
	}
	for name, cause := range map[string]string{goldenKey: "name of a file", plain: "name of a file", "missing": "no such file"} {
		err := CheckAccess(Access{KeyFile: name})
		if err == nil || errors.Is(err, fs.ErrNotExist) || !strings.Contains(err.Error(), cause) || strings.Contains(err.Error(), goldenKey) {
			t.Errorf("the file name %q: %v", name, err)
		}
	}
}
