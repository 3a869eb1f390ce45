package storefs

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/keyfile"
	"github.com/shardd/shardd/internal/test/golden"
	"github.com/shardd/shardd/internal/test/testutil"
)

// ringOf returns keys that each repeat one hex digit.
func ringOf(t testing.TB, digits string) keyfile.Ring {
	var text string
	for _, d := range digits {
		text += strings.Repeat(string(d), 64) + "\n"
	}
	return testutil.Result(keyfile.Parse(text))(t)
}

func randomBytes(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{}).Read(b)
	return b
}

func TestAnEncryptedFileMatchesTheGoldenFile(t *testing.T) {
	keys, content := ringOf(t, "1"), []byte("the content of a file, longer than two blocks")
	h := header{keyID: keys[0].ID, salt: [saltLen]byte{1, 2, 3, 31: 4}}
	stored := make([]byte, HeaderLen+len(content))
	h.put(stored[:HeaderLen])
	testutil.Result(newKeystream(keys[0], h))(t).XORKeyStreamAt(stored[HeaderLen:], content, 0)
	var g golden.File
	g.Add("header", stored[:headerUsedLen])
	g.Add("content", stored[HeaderLen:])
	g.Check(t, "encrypted.golden")
}

func TestAFileIsStandardCTRAndCanBeReadAtAnyOffset(t *testing.T) {
	mem, content := vfs.NewMem(), randomBytes(3<<20+5)
	fs := Encrypt(mem, ringOf(t, "1"))
	given := bytes.Clone(content)
	testutil.Must(t, WriteFile(fs, "1.sst", given))
	if !bytes.Equal(given, content) {
		t.Error("the write has changed the caller's buffer")
	}

	stored := testutil.Result(ReadFile(mem, "1.sst"))(t)
	salt := stored[len(headerMagic)+1+keyfile.IDBytes:][:saltLen]
	key := testutil.Result(hkdf.Key(sha256.New, bytes.Repeat([]byte{0x11}, 32), salt, "shardd store file 1", 32))(t)
	block, want := testutil.Result(aes.NewCipher(key))(t), make([]byte, len(content))
	cipher.NewCTR(block, make([]byte, aes.BlockSize)).XORKeyStream(want, content)
	if !bytes.Equal(stored[HeaderLen:], want) {
		t.Fatal("the stored bytes are not AES-CTR of the content")
	}

	file, rng := testutil.Result(fs.Open("1.sst"))(t), rand.New(rand.NewPCG(1, 1))
	defer file.Close()
	for range 1000 {
		off, got := rng.IntN(len(content)), make([]byte, 1+rng.IntN(300))
		n, _ := file.ReadAt(got, int64(off))
		part := content[off:min(off+len(got), len(content))]
		slow := make([]byte, len(part))
		restartedCTR{block}.XORKeyStreamAt(slow, want[off:][:len(part)], uint64(off))
		if !bytes.Equal(got[:n], part) || !bytes.Equal(slow, part) {
			t.Fatalf("%d bytes at %d differ", len(got), off)
		}
	}
	if all := testutil.Result(io.ReadAll(file))(t); !bytes.Equal(all, content) {
		t.Error("a sequential read differs")
	}
	if size := testutil.Result(fs.Stat("1.sst"))(t).Size(); size != int64(len(content)) {
		t.Errorf("the size is %d", size)
	}
	if _, err := Encrypt(mem, ringOf(t, "2")).Open("1.sst"); !errors.Is(err, storeerr.ErrKey) {
		t.Errorf("with another key: %v", err)
	}
}

func TestNoFlippedBitOfAHeaderMatters(t *testing.T) {
	mem, content := vfs.NewMem(), randomBytes(100)
	fs := Encrypt(mem, ringOf(t, "1"))
	testutil.Must(t, WriteFile(fs, "1.sst", content))
	stored := testutil.Result(ReadFile(mem, "1.sst"))(t)
	for bit := range 8 * (headerUsedLen + 1) {
		flipped := bytes.Clone(stored)
		flipped[bit/8] ^= 1 << (bit % 8)
		testutil.Must(t, WriteFile(mem, "1.sst", flipped))
		if got, err := ReadFile(fs, "1.sst"); !bytes.Equal(got, content) {
			t.Fatalf("bit %d: %v", bit, err)
		}
	}
	testutil.Must(t, WriteFile(mem, "1.sst", stored[:HeaderLen/2]))
	if got, err := ReadFile(fs, "1.sst"); len(got) > 0 || err != nil {
		t.Errorf("half a header has %d bytes of content: %v", len(got), err)
	}
}

func TestUserKeysCannotPassForAHeader(t *testing.T) {
	mem, page := vfs.NewMem(), make([]byte, HeaderLen)
	newHeader(ringOf(t, "1")[0].ID).put(page)
	copy(page, []byte{1, 0, 0, 9}) // the first key of STRIPES follows such bytes
	testutil.Must(t, WriteFile(mem, "STRIPES", page))
	if id, _, err := KeyOf(mem, "STRIPES"); id != keyfile.None || err != nil {
		t.Errorf("the file needs the key %s: %v", id, err)
	}
}

// badStartFS has files whose first bytes cannot be read while *fault is set.
type badStartFS struct {
	vfs.FS
	fault *error
}

type badStartFile struct {
	vfs.File
	fault *error
}

func (fs badStartFS) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	file, err := fs.FS.Open(name, opts...)
	return badStartFile{file, fs.fault}, err
}

func (f badStartFile) ReadAt(p []byte, off int64) (int, error) {
	if off == 0 && *f.fault != nil {
		return 0, *f.fault
	}
	return f.File.ReadAt(p, off)
}

func TestAnUnreadableHeaderFailsOnlyTheReadsThatMeetIt(t *testing.T) {
	content, key := randomBytes(10_000), ringOf(t, "1")
	off := testutil.Result(keyfile.ReadForStore(testutil.WriteFile(t, filepath.Join(t.TempDir(), "keys"), "none\n"+strings.Repeat("1", 64))))(t)
	for i := range 8 {
		mem, fault := vfs.NewMem(), []error{syscall.EIO, syscall.EBADMSG}[i&1]
		testutil.Must(t, WriteFile([]vfs.FS{mem, Encrypt(mem, key)}[i>>1&1], "1.sst", bytes.Clone(content)))
		fs := Encrypt(badStartFS{mem, &fault}, []keyfile.Ring{key, off}[i>>2])
		fs.tables = map[string]uint64{"1.sst": uint64(len(content))}
		file, got := testutil.Result(fs.Open("1.sst"))(t), make([]byte, 100)
		size := testutil.Result(file.Stat())(t).Size()
		if _, err := file.ReadAt(got, 5000); !errors.Is(err, fault) || size != int64(len(content)) {
			t.Errorf("case %d: the file has %d bytes, and a read ends with %v", i, size, err)
		}
		fault = nil
		if _, err := file.ReadAt(got, 5000); err != nil || !bytes.Equal(got, content[5000:5100]) {
			t.Errorf("case %d: once the disk works again, the read differs: %v", i, err)
		}
		testutil.Must(t, file.Close())
	}
}

// stingyFS has files that take only a few bytes of each write.
type stingyFS struct{ vfs.FS }

type stingyFile struct{ vfs.File }

func (fs stingyFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	file, err := fs.FS.Create(name, c)
	return stingyFile{file}, err
}

func (f stingyFile) Write(p []byte) (int, error) {
	n, err := f.File.Write(p[:min(len(p), 1001)])
	if n < len(p) {
		err = syscall.ENOSPC
	}
	return n, err
}

func TestAWriteContinuesAfterAFullDisk(t *testing.T) {
	fs, content := Encrypt(stingyFS{vfs.NewMem()}, ringOf(t, "1")), randomBytes(10_000)
	file := testutil.Result(fs.Create("1.wal", vfs.WriteCategoryUnspecified))(t)
	for rest := content; len(rest) > 0; {
		n, _ := file.Write(rest)
		rest = rest[n:]
	}
	if _, err := file.WriteAt([]byte{1}, 0); !errors.Is(err, errors.ErrUnsupported) {
		t.Errorf("an overwrite ends with %v", err)
	}
	testutil.Must(t, file.Close())
	if got := testutil.Result(ReadFile(fs, "1.wal"))(t); !bytes.Equal(got, content) {
		t.Error("the content differs")
	}
}

func TestARecycledFileGetsANewKeyAndKeepsNothingOfAnOldMasterKey(t *testing.T) {
	mem, content := vfs.NewMem(), randomBytes(1000)
	fs := Encrypt(mem, ringOf(t, "21"))
	for name, c := range map[string]struct {
		first  vfs.FS
		reused bool
	}{"in clear": {mem, false}, "an old key": {Encrypt(mem, ringOf(t, "1")), false}, "the same key": {fs, true}} {
		testutil.Must(t, WriteFile(c.first, "1.wal", bytes.Clone(content)))
		before := testutil.Result(ReadFile(mem, "1.wal"))(t)
		file := testutil.Result(fs.ReuseForWrite("1.wal", "2.wal", vfs.WriteCategoryUnspecified))(t)
		testutil.Result(file.Write(content[:100]))(t)
		testutil.Must(t, file.Close())
		after := testutil.Result(ReadFile(mem, "2.wal"))(t)
		if bytes.Contains(before, after[HeaderLen:][:100]) || (len(after) > HeaderLen+100) != c.reused {
			t.Errorf("%s: the keystream is the old one, or the file has %d bytes", name, len(after))
		}
		if names := testutil.Result(mem.List(""))(t); len(names) != 1 {
			t.Errorf("%s: the files are %v", name, names)
		}
		testutil.Must(t, mem.Remove("2.wal"))
	}
}

func TestReplaceDoesNotBringBackADeletedFile(t *testing.T) {
	mem := vfs.NewMem()
	fs := Encrypt(mem, ringOf(t, "1"))
	testutil.Must(t, WriteFile(fs, "copy.sst", []byte("old")), WriteFile(fs, "STRIPES", []byte("new")))
	testutil.Must(t, fs.Replace("1.sst", "copy.sst"), fs.Replace("STRIPES", "copy.sst"))
	if _, err := mem.Stat("1.sst"); err == nil {
		t.Error("the deleted table is back")
	}
	if got := testutil.Result(ReadFile(fs, "STRIPES"))(t); string(got) != "new" {
		t.Errorf("a file that was written again has %q", got)
	}
}

// openOnDisk returns a blob file as the guard opens it for gets.
func openOnDisk(t testing.TB, fs vfs.FS, content []byte) vfs.File {
	path := filepath.Join(t.TempDir(), "1.blob")
	testutil.Must(t, WriteFile(fs, path, content))
	file := testutil.Result(fs.Open(path, vfs.RandomReadsOption))(t)
	t.Cleanup(func() { testutil.Must(t, file.Close()) })
	return &yielding{File: file, readCached: cachedReadOf(file)}
}

func TestDecryptingDoesNotAllocate(t *testing.T) {
	content, got := randomBytes(1<<20), make([]byte, 1000)
	allocs := func(fs vfs.FS) float64 {
		file := openOnDisk(t, fs, content)
		return testing.AllocsPerRun(100, func() {
			if _, err := file.ReadAt(got, 12345); err != nil || !bytes.Equal(got, content[12345:][:len(got)]) {
				t.Fatalf("the read differs: %v", err)
			}
		})
	}
	if plain, encrypted := allocs(vfs.Default), allocs(Encrypt(vfs.Default, ringOf(t, "1"))); encrypted > plain {
		t.Errorf("a read allocates %g times, and %g times in clear", encrypted, plain)
	}
}

// BenchmarkEncryption compares the file system of a store with and without a key. The reads hit the page cache.
func BenchmarkEncryption(b *testing.B) {
	content := randomBytes(32 << 20)
	for _, side := range []struct {
		name string
		fs   vfs.FS
	}{{"clear", vfs.Default}, {"encrypted", Encrypt(vfs.Default, ringOf(b, "1"))}} {
		for _, size := range []int{1 << 10, 8 << 10} {
			b.Run(fmt.Sprintf("read-%dKiB/%s", size>>10, side.name), func(b *testing.B) {
				file, buf := openOnDisk(b, side.fs, content), make([]byte, size)
				rng := rand.New(rand.NewPCG(1, 1))
				b.ReportAllocs()
				for b.Loop() {
					if _, err := file.ReadAt(buf, rng.Int64N(int64(len(content)-size))); err != nil {
						b.Fatal(err)
					}
				}
			})
		}
		b.Run("open/"+side.name, func(b *testing.B) {
			path := filepath.Join(b.TempDir(), "1.blob")
			testutil.Must(b, WriteFile(side.fs, path, content[:1<<10]))
			for b.Loop() {
				testutil.Must(b, testutil.Result(side.fs.Open(path))(b).Close())
			}
		})
		b.Run("write-32MiB/"+side.name, func(b *testing.B) {
			path := filepath.Join(b.TempDir(), "1.blob")
			b.SetBytes(int64(len(content)))
			for b.Loop() {
				file := &bufferedFile{File: testutil.Result(side.fs.Create(path, vfs.WriteCategoryUnspecified))(b)}
				testutil.Result(file.Write(content))(b)
				testutil.Must(b, file.Close())
			}
		})
	}
}
