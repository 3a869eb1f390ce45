package backup

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"path"
	"sync"

	"github.com/shardd/shardd/internal/keyfile"
)

// envelopeFormat is the format of an encrypted JSON object.
const envelopeFormat = 2

// envelope keeps an encrypted JSON object valid JSON.
type envelope struct {
	Format    int    `json:"format"`
	Encrypted []byte `json:"encrypted"`
}

// encrypted is the Storage that Open and WithKey return. All objects of a backup have the same key, or none (B8).
type encrypted struct {
	Storage
	ring      keyfile.Ring
	oneBackup bool   // it comes from WithKey
	keyID     string // of that backup

	buffers sync.Pool // of *[]byte, for sealed objects
}

// WithKey returns the location, which Open has returned, for the objects of one backup. If keyID is not empty, Put encrypts with
// that key, Get takes an object without that key for damaged, and List has the sizes of the contents. Closing either closes both.
func WithKey(s Storage, keyID string) Storage { return withKey(s, keyID) }

func withKey(s Storage, keyID string) *encrypted {
	e := s.(*encrypted)
	return &encrypted{Storage: e.Storage, ring: e.ring, oneBackup: true, keyID: keyID}
}

// forMarkers returns the location for objects without content, which need no key.
func forMarkers(s Storage) Storage { return &encrypted{Storage: s.(*encrypted).Storage} }

func (e *encrypted) Put(ctx context.Context, name string, data []byte) error {
	buf, ok := e.buffers.Get().(*[]byte)
	if !ok {
		buf = new([]byte)
	}
	if err := e.putThrough(ctx, buf, name, data); err != nil {
		return err
	}
	e.buffers.Put(buf)
	return nil
}

// putThrough is Put with a buffer for the sealed object. After an error, the storage may still read that buffer.
func (e *encrypted) putThrough(ctx context.Context, buf *[]byte, name string, data []byte) error {
	if e.keyID == "" && len(e.ring) > 0 {
		return keyError("this node has backup-key-file and writes no clear text, but the backup was started without encryption: " +
			"give every node the key file")
	} else if e.keyID == "" {
		return e.Storage.Put(ctx, name, data)
	}
	key, err := findKey(e.ring, e.keyID, name)
	if err != nil {
		return err
	}
	if *buf, err = seal(*buf, key, name, data); err != nil {
		return err
	}
	stored := *buf
	if path.Ext(name) == ".json" {
		if stored, err = json.Marshal(envelope{envelopeFormat, stored}); err != nil {
			return err
		}
	}
	return e.Storage.Put(ctx, name, stored)
}

// Get decrypts an object if it is encrypted. It fails with ErrKey if the key is missing.
func (e *encrypted) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	stored, err := e.Storage.Get(ctx, name)
	if err != nil || e.oneBackup && e.keyID == "" {
		return stored, err
	}
	content, err := e.unseal(name, stored)
	if err != nil {
		_ = stored.Close() // it was only read
	}
	return content, err
}

func (e *encrypted) unseal(name string, stored io.ReadCloser) (io.ReadCloser, error) {
	header := make([]byte, sealHeader)
	n, err := readUpTo(stored, header)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	header = header[:n]
	whole, blocks := io.MultiReader(bytes.NewReader(header), stored), io.Reader(stored)
	switch {
	case path.Ext(name) == ".json" && bytes.Contains(header, []byte(`"encrypted"`)):
		sealed, err := readEnvelope(name, whole)
		if err != nil {
			return nil, err
		}
		n = min(len(sealed), sealHeader)
		header, blocks = sealed[:n], bytes.NewReader(sealed[n:])
	case e.keyID == "" && !bytes.HasPrefix(header, []byte(sealMagic)):
		return struct {
			io.Reader
			io.Closer
		}{whole, stored}, nil
	}
	keyID, salt, err := parseHeader(name, header)
	if err != nil {
		return nil, err
	}
	if e.keyID != "" && keyID != e.keyID {
		return nil, damaged(name, "it has another key than its backup")
	}
	key, err := findKey(e.ring, keyID, name)
	if err != nil {
		return nil, err
	}
	aead, err := objectCipher(key, salt, name)
	if err != nil {
		return nil, err
	}
	return &unsealer{
		Closer: stored, in: blocks, name: name, keyID: keyID, aead: aead, offset: int64(sealHeader), block: make([]byte, sealBlock),
	}, nil
}

func readEnvelope(name string, r io.Reader) ([]byte, error) {
	text, err := io.ReadAll(io.LimitReader(r, maxManifest/2*3)) // base64 adds a third
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	var e envelope
	if err := json.Unmarshal(bytes.TrimPrefix(text, []byte("\ufeff")), &e); err != nil {
		return nil, damaged(name, "%v", err)
	}
	if e.Format != envelopeFormat { // the header has the version of the encryption
		return nil, damaged(name, "it is encrypted, but has format %d", e.Format)
	}
	return e.Encrypted, nil
}

// keyOf returns the id of the key of an object that Get has opened, or "" if the object is not encrypted.
func keyOf(r io.Reader) string {
	if u, ok := r.(*unsealer); ok {
		return u.keyID
	}
	return ""
}

func (e *encrypted) List(ctx context.Context, dir string) ([]Entry, error) {
	entries, err := e.Storage.List(ctx, dir)
	for i, entry := range entries {
		if e.keyID != "" && !entry.IsDir && path.Ext(entry.Name) != ".json" {
			entries[i].Size = contentSize(entry.Size)
		}
	}
	return entries, err
}
